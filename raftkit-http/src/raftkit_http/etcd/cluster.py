"""What etcd's clients ask about the cluster: its version, health, members and status."""

from aiohttp import web

from raftkit_http.api.middleware import Call
from raftkit_http.etcd.requests import Empty, read_request
from raftkit_http.etcd.responses import header, json_response, message, numeric_id
from raftkit_http.routes.health import fatal_problem, readiness_problem

ETCD_VERSION = "3.4.0"
"""The version of etcd whose API is served. Clients choose paths and features by it."""


async def get_version(call: Call) -> web.Response:
    return json_response({"etcdserver": ETCD_VERSION, "etcdcluster": ETCD_VERSION})


async def get_health(call: Call) -> web.Response:
    """The same verdict as ``/readyz``."""
    if (fatal_problem(call.api) or readiness_problem(call.api)) is None:
        return json_response({"health": "true"})
    return json_response({"health": "false"}, 503)


async def post_member_list(call: Call) -> web.Response:
    await read_request(call, Empty)
    call.node.check_has_state()
    membership = call.raft.metrics().value.membership.membership
    members = [
        message(
            ID=numeric_id(name),
            name=name,
            peerURLs=[node.peer],
            clientURLs=[node.client or node.peer],
            isLearner=not membership.is_voter(name),
        )
        for name, node in sorted(membership.nodes.items())
    ]
    return json_response(message(header=header(call.raft, 0), members=members))


async def post_status(call: Call) -> web.Response:
    await read_request(call, Empty)
    call.node.check_has_state()
    status = await call.raft.status()
    return json_response(
        message(
            header=header(call.raft),
            version=ETCD_VERSION,
            dbSize=status.storage.size_bytes,
            leader=numeric_id(status.leader),
            raftIndex=status.committed,
            raftTerm=status.term,
            raftAppliedIndex=status.applied,
            dbSizeInUse=status.storage.size_bytes,
            isLearner=status.role == "learner",
        )
    )
