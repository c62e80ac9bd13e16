"""``/livez``, ``/readyz`` and ``/metrics``, for monitoring. They need neither the disk nor other nodes."""

from __future__ import annotations

import asyncio

from aiohttp import web

from raftkit_core.errors import Diverged, Fatal, NeedsRejoin, NoSpace, QuorumNotEnough, RaftError, Stopped
from raftkit_core.types.soundness import flaws
from raftkit_http.api.envelope import failure, success
from raftkit_http.api.metrics import CONTENT_TYPE, Measured
from raftkit_http.api.middleware import Call
from raftkit_http.protocol.schema import HealthAnswer
from raftkit_http.routes import rights
from raftkit_http.routes.declare import Routes

STATUS_SECONDS = 1.0
"""Seconds that ``/metrics`` waits for the node's status. After that it responds without the status gauges."""
_FLAW_ERRORS: dict[str, type[RaftError]] = {"diverged": Diverged, "full": NoSpace}

route = Routes()


@route(
    "GET",
    "/livez",
    "open",
    "Is the node alive",
    any_host=True,
    answers={"health": HealthAnswer},
    about="200 while the node runs; 500 when it has stopped for good, and restarting it may help.",
)
async def get_livez(call: Call) -> web.Response:
    """Respond with 200 unless the node has stopped after a fatal error, in which case a restart may help."""
    problem = fatal_problem(call)
    if problem is not None:
        return failure(call.request, problem, caller=call.caller)
    return success(call.request, "health", HealthAnswer(node=call.raft.id, alive=True))


@route(
    "GET",
    "/readyz",
    "open",
    "Can it serve now",
    any_host=True,
    answers={"health": HealthAnswer},
    about="200 if a request sent here now can be served: a leader is known and was heard lately. Else 503.",
)
async def get_readyz(call: Call) -> web.Response:
    """Respond with 200 if this node can serve a request now, and is sound, so that another node may be stopped."""
    problem = fatal_problem(call) or readiness_problem(call)
    if problem is not None:
        return failure(call.request, problem, caller=call.caller, status=503)
    return success(call.request, "health", HealthAnswer(node=call.raft.id, ready=True))


def fatal_problem(call: Call) -> RaftError | None:
    metrics = call.raft.metrics().value
    if metrics.fatal is not None:
        return Fatal(f"{call.raft.id} has stopped: {metrics.fatal}", hint="read its log, then restart it")
    return None


def readiness_problem(call: Call) -> RaftError | None:
    metrics, config = call.raft.metrics().value, call.raft.config
    if call.api.closing or call.raft.is_stopping or not metrics.running:
        return Stopped(f"{call.raft.id} is shutting down", hint="ask another node")
    if (joining := call.raft.joining) is not None:
        return QuorumNotEnough(f"{call.raft.id} is joining: {joining}", hint="see: raftkit autopilot show")
    if metrics.needs_rejoin is not None:
        return NeedsRejoin(f"{call.raft.id} must rejoin: {metrics.needs_rejoin}")
    try:
        call.raft.check_readable()
    except RaftError as error:
        return error
    if metrics.current_leader is None:
        return QuorumNotEnough(f"{call.raft.id} knows no leader", hint="see: raftkit status")
    acked_ms = metrics.millis_since_quorum_ack
    if metrics.current_leader == call.raft.id and acked_ms is not None and acked_ms > config.leader_lease_ms:
        return QuorumNotEnough(
            f"{call.raft.id} leads, but a quorum was last heard {acked_ms} ms ago", hint="see: raftkit status"
        )
    age_ms = metrics.millis_since_leader_contact
    if metrics.current_leader != call.raft.id and (age_ms is None or age_ms > config.election_timeout_max_ms):
        heard = "has not been heard since this node started" if age_ms is None else f"was last heard {age_ms} ms ago"
        return QuorumNotEnough(f"the leader {metrics.current_leader} {heard}", hint="see: raftkit status")
    try:
        call.raft.check_has_state()
    except RaftError as error:
        return error
    for flaw in flaws(call.raft.vitals()):
        return _FLAW_ERRORS.get(flaw.kind, QuorumNotEnough)(f"{call.raft.id} {flaw.text}", hint="see: raftkit status")
    return None


@route(
    "GET",
    "/metrics",
    "monitor",
    "Prometheus metrics",
    light=True,
    any_host=True,
    media="text/plain",
    about="Each comes with its meaning.",
)
async def get_metrics(call: Call) -> web.Response:
    rights.require_unrestricted(call, "the metrics of the node")
    try:
        async with asyncio.timeout(STATUS_SECONDS):
            status = await call.raft.status()
    except (RaftError, TimeoutError):
        status = None
    raft = call.raft
    own = Measured(raft.counters(), raft.stats(), raft.is_storage_stalled, len(call.api.watches), raft.session_count)
    return web.Response(body=call.api.metrics.expose(status, own), headers={"Content-Type": CONTENT_TYPE})
