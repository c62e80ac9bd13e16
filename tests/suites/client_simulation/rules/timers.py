"""Timers fire once and never early, waits end, and what expires has one owner until then (guides/timers.md)."""

from itertools import combinations

from suites.client_simulation.rules import Violation, at_least, at_most, rule

LATE_SECONDS = 12
"""Enough for a wait to notice a dead connection, and to move to another node."""


@rule
def cluster_time_never_runs_ahead(history):
    stamps = [call for call in history.of("stamp") if call.ok]
    for one, other in combinations(stamps, 2):
        earlier, later = sorted((one, other), key=lambda call: call.result)
        passed = (later.result - earlier.result) / 1000
        if one.cluster == other.cluster and later.returned - earlier.called < at_least(passed):
            raise Violation(f"cluster time has advanced by {passed} s between two commands", earlier, later)
    yield from ["readings of the time"] * len(stamps)


@rule
def timers_are_never_early(history):
    for wait in history.of("wait"):
        if wait.ok and history.is_kept(wait.cause, wait.cluster):
            if wait.returned < wait.cause.called + at_least(wait.seconds):
                raise Violation(f"a wait for {wait.seconds} s has ended early", wait.cause, wait)
            yield "timers" if hasattr(wait.cause, "alarm") else "waits for the time"


@rule
def timers_fire_once_unless_cancelled(history):
    for call in history.of("rings"):
        cancelling = call.cancelling
        is_cancelled = cancelling is not None and cancelling.result and history.is_kept(cancelling, call.cluster)
        if call.ok and call.result > (0 if is_cancelled else 1):
            raise Violation("a timer has fired too often", cancelling, call)
        yield "counts of firings"


@rule
def waits_are_never_silent(history):
    """A wait ends soon after its condition holds. Cluster time may stand still during a fault, so it counts anew."""
    for wait in history.of("wait"):
        due = _after_calm_total(history, wait.cause.returned, at_most(wait.seconds))
        deadline = history.after_calm(max(due, wait.called), LATE_SECONDS)
        if deadline < min(wait.returned, history.ended) and history.is_kept(wait.cause, history.cluster_at(deadline)):
            raise Violation(f"a wait has not ended by {deadline:.3f}", wait.cause, wait)
        yield "waits"


def _after_calm_total(history, start, seconds):
    """Return when ``seconds`` without a fault have passed in all. Each fault may cost one more second."""
    for fault in history.faults:
        if fault.ended > start and fault.began < start + seconds:
            start, seconds = fault.ended, seconds - max(fault.began - start, 0) + 1
    return start + seconds


@rule
def claims_and_jobs_have_one_owner(history):
    for one, other in combinations(history.having("owns"), 2):
        if (one.owns, one.cluster) == (other.owns, other.cluster):
            if all(b.returned < a.called + at_least(a.seconds) for a, b in ((one, other), (other, one))):
                raise Violation(f"{one.owns} has two owners", one, other)
            yield "successive owners"


@rule
def jobs_are_acknowledged_once(history):
    first = {}
    for ack in history.of("ack"):
        if ack.result:
            if first.setdefault((ack.uses.owns, ack.cluster), ack) is not ack:
                raise Violation("a job was acknowledged twice", first[ack.uses.owns, ack.cluster], ack)
            yield "acknowledged jobs"
