"""The routes of autopilot: its status, its policy, and the discovery of nodes by a seed address."""

from aiohttp import web

from raftkit_core.errors import BadRequest, ConfigError
from raftkit_core.types.autopilot import AutopilotStatus
from raftkit_core.types.operations import GetAutopilot, SetAutopilot
from raftkit_http.api.envelope import success
from raftkit_http.api.middleware import Call
from raftkit_http.protocol.autopilot_schema import DiscoveredAnswer, DiscoverRequest, SetAutopilotRequest
from raftkit_http.routes.declare import Routes

route = Routes()


@route(
    "GET",
    "/v1/autopilot",
    "monitor",
    "The policy of autopilot, and its next step or what blocks it",
    answers={"autopilot": AutopilotStatus},
)
async def get_autopilot(call: Call) -> web.Response:
    return success(call.request, "autopilot", await call.raft.call(GetAutopilot(), timeout=call.remaining))


@route(
    "POST",
    "/v1/autopilot",
    "admin",
    "Set the policy of autopilot, or turn it off",
    body=SetAutopilotRequest,
    example={"policy": {"voters": 3, "admit": ["db-*"]}, "dry_run": True},
    answers={"autopilot": AutopilotStatus},
    about="The policy null turns autopilot off. A dry run writes nothing, and returns the status as it would"
    " be under the policy.",
)
async def post_autopilot(call: Call) -> web.Response:
    body = await call.json(SetAutopilotRequest)
    status = await call.change(call.raft.call(SetAutopilot(body.policy, body.dry_run), timeout=call.remaining))
    return success(call.request, "autopilot", status)


@route(
    "POST",
    "/v1/discover",
    "admin",
    "Find the nodes at a seed address",
    body=DiscoverRequest,
    example={"seed": "http://127.0.0.1:7401"},
    answers={"discovered": DiscoveredAnswer},
    about="This node resolves the peer address, and asks the node at each IP address who it is.",
)
async def post_discover(call: Call) -> web.Response:
    body = await call.json(DiscoverRequest)
    try:
        nodes = await call.raft.admin.discover(body.seed)
    except ConfigError as error:
        raise BadRequest(error.message, hint=error.hint) from error
    return success(call.request, "discovered", DiscoveredAnswer(nodes=nodes))
