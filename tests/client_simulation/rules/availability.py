"""While a quorum lives, clients move on to another node by themselves (clients.md, locks.md)."""

from client_simulation.rules import Violation, rule
from raftkit_core.errors import Compacted, LockLost

SETTLING_SECONDS = 6
"""After a fault, clients may still wait this long for a node or a connection that is gone."""
FAULTS_OF_ONE_NODE = {"crash", "pause", "hang_disk", "graceful_stop", "transfer_leader"}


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
