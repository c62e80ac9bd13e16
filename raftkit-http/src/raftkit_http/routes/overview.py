"""``/v1/cluster``, ``/v1/events`` and ``GET /v1/places``: the cluster, its events and locks, as this node sees them.

This node asks the other members over the peer connections. So clients need to reach only one node, and a browser only
one origin.
"""

from aiohttp import web
from msgspec.structs import replace

from raftkit_core.admin.client import LINES_SHOWN
from raftkit_core.admin.health import ClusterStatus, contact_ms, flaws_of_members, lag_entries, next_step, verdict
from raftkit_core.admin.status import MemberStatus, NodeReport, NodeStatus, PlacesStatus
from raftkit_core.errors import BadRequest
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.types.ids import is_node_id
from raftkit_core.util.groups import advice_for
from raftkit_http.api.envelope import success
from raftkit_http.api.middleware import Call
from raftkit_http.api.redact import events_for, report_for
from raftkit_http.protocol.cluster_schema import ClusterAnswer, ClusterNode, EventsAnswer, Quorum
from raftkit_http.protocol.printable import quoted
from raftkit_http.protocol.schema import MAX_SAFE_INT
from raftkit_http.routes import rights
from raftkit_http.routes.declare import Routes

MAX_EVENTS = 512
SURVEY_SHARE = 0.5
"""The fraction of the request's remaining time that the other members get to report their status."""

route = Routes()


@route(
    "GET",
    "/v1/cluster",
    "monitor",
    "Status of every member, and the health of the cluster",
    query=("events_after",),
    answers={"cluster": ClusterAnswer},
)
async def get_cluster(call: Call) -> web.Response:
    seconds = 1.5 * max(1.0, call.raft.config.election_timeout_max_ms / 1000)
    reports = await call.raft.survey(_events_after(call), timeout=min(seconds, call.remaining * SURVEY_SHARE))
    redacted = [report_for(call.caller, report) for report in reports]
    if call.caller.prefixes:  # events may name the methods of other programs
        redacted = [replace(report, events=[]) for report in redacted]
    places = await rights.visible_locks(call, "", LINES_SHOWN) if call.caller.allows("read") else None
    may_read_state = call.caller.allows("backup") and isinstance(call.raft.machine, ClassMachine)
    return success(call.request, "cluster", cluster_answer(call.raft.id, redacted, places, may_read_state))


@route(
    "GET",
    "/v1/places",
    "read",
    "List holders and waiters of locks",
    query=("prefix", "limit"),
    answers={"places": PlacesStatus},
    about="For display only: this node answers from what it has applied, even without a quorum.",
)
async def get_locks(call: Call) -> web.Response:
    call.require_response_budget()
    places = await rights.visible_locks(call, call.query.text("prefix") or "", call.query.limit())
    # Check again, because other unread responses may have reached the memory limit during the await.
    call.require_response_budget()
    return success(call.request, "places", places)


@route(
    "GET",
    "/v1/events",
    "monitor",
    "Recent events of this node",
    query=("after", "limit"),
    answers={"events": EventsAnswer},
)
async def get_events(call: Call) -> web.Response:
    rights.require_unrestricted(call, "the events of the node")
    after = call.query.integer("after", minimum=0, maximum=MAX_SAFE_INT - 1) or 0
    limit = call.query.integer("limit", minimum=1, maximum=MAX_EVENTS) or MAX_EVENTS
    events = events_for(call.caller, call.raft.events(after, limit))
    return success(call.request, "events", EventsAnswer(id=call.raft.id, events=events))


def _events_after(call: Call) -> dict[str, int]:
    """Parse the parameter ``events_after``, such as ``n1:12,n2:40``. For each node it gives the number of the last
    event that the client already has. Raises: BadRequest."""
    text = call.query.text("events_after")
    found: dict[str, int] = {}
    for part in text.split(",") if text else ():
        node_id, _, number = part.rpartition(":")
        is_number = number.isascii() and number.isdecimal() and len(number) <= 16
        if not is_node_id(node_id) or not is_number or int(number) >= MAX_SAFE_INT:
            raise BadRequest(
                f"events_after is ID:NUMBER,ID:NUMBER, and {quoted(part)} is not", hint="take the numbers of events"
            )
        found[node_id] = int(number)
    return found


def cluster_answer(
    asked: str, reports: list[NodeReport], places: PlacesStatus | None, may_read_state: bool
) -> ClusterAnswer:
    """Summarise the members' status reports as ``raftkit status`` does. ``asked`` is the id of this node."""
    own = next(report.status for report in reports if report.id == asked)
    assert own is not None, "a node always reports itself"
    answers: dict[str, NodeStatus | None] = {report.id: report.status for report in reports}
    survey = ClusterStatus(own, answers, {report.id: report.error for report in reports if report.error})
    state, sentence = verdict(survey)
    working, needed, voters = survey.quorum()
    members: dict[str, MemberStatus] = {member.id: member for member in survey.members}
    for member in members:
        answers.setdefault(member, None)
    events = {report.id: report.events for report in reports}
    flaws = flaws_of_members(survey)
    return ClusterAnswer(
        asked=asked,
        cluster=own.cluster,
        cluster_id=own.cluster_id,
        state=state,
        verdict=sentence,
        next_step=advice_for(own.group, next_step(survey) or "") or None,
        leader=survey.leader,
        term=survey.term,
        joint=survey.is_joint,
        quorum=Quorum(working=working, needed=needed, voters=voters),
        places=places,
        may_read_state=may_read_state,
        nodes=[
            ClusterNode(
                id=node_id,
                node=members[node_id].node if node_id in members else None,
                voter=node_id in members and members[node_id].voter,
                error=survey.errors.get(node_id),
                lag_entries=lag_entries(survey, node_id),
                last_contact_ms=contact_ms(survey, node_id),
                status=answers[node_id],
                events=events.get(node_id, []),
                flaws=flaws.get(node_id, []),
            )
            for node_id in sorted(answers)
        ],
    )
