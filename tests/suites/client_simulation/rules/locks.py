"""Holders of a lock do not overlap, tokens rise, and a lock that nobody holds is granted (guides/locks.md,
operate/backup.md)."""

from collections import defaultdict
from itertools import pairwise

from suites.client_simulation.rules import Violation, rule

GRANT_SECONDS = 25
"""Enough for the session of a vanished holder to end, and for the pause after a restore."""


@rule
def holders_do_not_overlap(history):
    for earlier, later in _successive_holds(history):
        if _was_paused(history, earlier):
            continue  # a program that was paused learns of the loss when it wakes; only its token protects the data
        if later.called < earlier.returned and history.descends(*map(_granted_by(history), (later, earlier))):
            raise Violation("two clients hold a lock at once", earlier, later)
        yield "successive holders"


@rule
def fencing_tokens_rise(history):
    for earlier, later in _successive_holds(history):
        if not earlier.token < later.token < 2**53:
            raise Violation("a fencing token is not between its predecessor and 2**53", earlier, later)
        yield "fencing tokens"


@rule
def writes_of_holders_are_fenced(history):
    """A holder's write never takes effect after one of a later holder, even if its outcome was unknown."""
    revisions = {event.key: event.revision for watch in history.watches for _, event in watch.events}
    last = {}
    for write in history.having("hold"):
        if (revision := write.result.revision if write.ok else revisions.get(write.entry)) is not None:
            lock = (write.hold.lock, write.hold.slot, _granted_by(history)(write.hold))
            if lock in last and revision < last[lock][0]:
                raise Violation("a former holder has written after a later one", last[lock][1], write)
            last[lock] = revision, write
            yield "fenced writes"


@rule
def free_locks_are_granted(history):
    holds = history.of("hold")
    for waiting in history.of("acquire"):
        end = min(waiting.returned, history.ended)
        busy = [hold.returned for hold in holds if hold.lock == waiting.lock and hold.called < end]
        if history.after_calm(max([waiting.called, *busy]), GRANT_SECONDS) < end:
            raise Violation("a client waits for a lock that nobody holds", waiting)
        yield "waits for locks"


def _was_paused(history, hold):
    return any(
        each.user == hold.user and each.called <= hold.returned <= each.returned + 0.001 for each in history.of("pause")
    )


def _granted_by(history):
    return lambda hold: history.cluster_at(hold.called)


def _successive_holds(history):
    by_lock = defaultdict(list)
    for hold in history.of("hold"):
        by_lock[hold.lock, hold.slot].append(hold)
    for holds in by_lock.values():
        yield from pairwise(holds)
