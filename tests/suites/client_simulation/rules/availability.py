"""While a quorum lives, clients move on to another node by themselves (guides/clients.md, guides/locks.md)."""

from raftkit_core.errors import (
    Compacted,
    Fatal,
    LockLost,
    NeedsRejoin,
    OutcomeUnknown,
    ResultForgotten,
    SerialReused,
    SessionExpired,
    SessionFull,
    TooManySessions,
)
from raftkit_core.sessions.client import WRITE_TIMEOUT
from suites.client_simulation.rules import Violation, rule
from suites.client_simulation.workloads.keys import SESSION_TIMEOUT

SETTLING_SECONDS = 6
"""After a fault, clients may still wait this long for a node or a connection that is gone."""
FAULTS_OF_ONE_NODE = {"crash", "pause", "hang_disk", "graceful_stop", "transfer_leader"}
READS = ("get", "range", "audit", "length", "rings", "open_session")
"""Opening a session is as safe to repeat as a read."""
WRITES = ("write", "append", "place")
LAST_TRY_SECONDS = 0.25
SLOW_REFUSAL_SECONDS = 1
"""A call may end this much early. Without a session, a write also leaves time for a refusal like the last one."""


def _calls_of_connected_clients(history):
    """A client that has never reached a node fails at once where nothing listens."""
    connected = {}
    for call in history.of(*READS, *WRITES):
        if call.user in history.options and call.returned < history.ended:
            if call.called >= connected.get(call.user, history.ended) and not hasattr(call, "has_own_client"):
                yield call
            if call.ok:
                connected.setdefault(call.user, call.returned)


def _is_retried(history, call):
    """Whether ``call`` is a write of a client with ``retry_writes``, outside the user's own sessions."""
    has_session = hasattr(call, "hold") or (hasattr(call, "uses") and call.uses.what == "open_session")
    return call.what in WRITES and history.options[call.user]["retry_writes"] and not has_session


def _is_passing(error):
    """Whether another node, or a later try, could give another response."""
    if error is None or isinstance(error.__cause__, SessionExpired):
        return False
    return error.retryable or error.outcome == "unknown" or isinstance(error, Fatal | NeedsRejoin)


@rule
def safe_calls_are_repeated_until_the_deadline(history):
    """A call that could be repeated safely does not fail before its deadline while the cluster serves. A client cannot
    know when that is, so the rule holds at all times."""
    for call in _calls_of_connected_clients(history):
        timeout = history.options[call.user]["timeout"]
        if hasattr(call, "hold"):
            timeout = WRITE_TIMEOUT
        elif call.what in WRITES and hasattr(call, "uses") and call.uses.what == "open_session":
            timeout = SESSION_TIMEOUT
        elif call.what in WRITES and not _is_retried(history, call):
            if not (call.ok or call.is_not_applied):
                continue
            timeout -= min(SLOW_REFUSAL_SECONDS, call.returned - call.called)
        if _is_passing(call.error) and call.returned < call.called + timeout - LAST_TRY_SECONDS:
            raise Violation("a call that was safe to repeat has failed before its deadline", call)
        yield "safe calls behind the balancer" if call.user in history.balanced else "safe calls"


@rule
def orderly_stops_cost_no_error(history):
    """This holds for writes without a session too, and on connections that the balancer has forgotten."""
    for call in _calls_of_connected_clients(history):
        faults = history.faults_between(call.called - SETTLING_SECONDS, call.returned)
        if faults == {"graceful_stop"} and history.options[call.user]["timeout"] >= 5:
            if _is_passing(call.error):
                raise Violation("a call has failed during an orderly stop", call)
            yield "calls during an orderly stop"


@rule
def calls_outlast_the_failure_of_one_node(history):
    """Reads and the writes of sessions get their results. With a short timeout, they do so if there is no fault."""
    writes = [call for call in history.having("entry") if hasattr(call, "uses")]
    for call in history.of("get", "audit", "length", "rings") + writes:
        if call.user not in history.options:
            continue
        is_write = hasattr(call, "uses")
        if is_write and (call.uses.ttl < 15 or call.uses.cluster != call.cluster):
            continue
        since = call.called - (call.uses.ttl if is_write else SETTLING_SECONDS)
        faults = history.faults_between(since, min(call.returned, history.ended))
        if faults <= (FAULTS_OF_ONE_NODE if is_write or history.options[call.user]["timeout"] >= 10 else set()):
            if call.error is not None:
                raise Violation("a call has failed although a quorum was well", call)
            yield "calls during the failure of one node" if faults else "calls without a fault"


@rule
def retried_writes_outlast_the_failure_of_one_node(history):
    """With a short timeout, they get their results if there is no fault. They never fail because of their session."""
    for call in _calls_of_connected_clients(history):
        if not _is_retried(history, call):
            continue
        if isinstance(call.error, SessionExpired | SessionFull | SerialReused | ResultForgotten | TooManySessions):
            raise Violation("a caller has got an error of the client's own session", call)
        faults = history.faults_between(call.called - SETTLING_SECONDS, call.returned)
        if faults <= (FAULTS_OF_ONE_NODE if history.options[call.user]["timeout"] >= 10 else set()):
            if _is_passing(call.error) or isinstance(call.error, OutcomeUnknown):
                raise Violation("a retried write has failed although a quorum was well", call)
            yield "retried writes during the failure of one node" if faults else "retried writes without a fault"


@rule
def locks_outlast_the_failure_of_one_node(history):
    for hold in history.of("hold"):
        ttl = history.options[hold.user]["lock_ttl"]
        faults = history.faults_between(hold.returned - ttl, hold.returned)
        if hold.returned < history.ended and faults <= (FAULTS_OF_ONE_NODE if ttl >= 15 else set()):
            if isinstance(hold.error, LockLost):
                raise Violation("a lock was lost although a quorum was well", hold)
            yield "locks that were kept"


@rule
def idle_watches_outlast_restarts(history):
    """A watch that has missed nothing is not told that changes are gone."""
    changes = [time for watch in history.watches for time, _ in watch.events]
    for watch in history.watches:
        for time, error in watch.errors:
            start = time - SETTLING_SECONDS
            if isinstance(error, Compacted) and not any(start <= each <= time for each in changes):
                faults = history.faults_between(start - SETTLING_SECONDS, time)
                if history.cluster_at(time) == watch.listing.cluster and faults <= {"graceful_stop", "reset"}:
                    raise Violation(f"{watch} has ended at {time:.3f} in an idle cluster", error)
        yield "watches"


@rule
def retries_are_recognised(history):
    """No client of the simulation gives one serial to two commands. ``retry_writes`` hides that error as a cause."""
    for call in history.of(*WRITES):
        if isinstance(call.error, SerialReused) or isinstance(getattr(call.error, "__cause__", None), SerialReused):
            raise Violation("a retry was taken for another command", call)
        yield "writes"
