"""A key may expire late, never early, and it does expire (guides/keys.md)."""

from raftkit_core.errors import LeaseNotFound
from suites.client_simulation.rules import Violation, at_least, at_most, rule

LATE_SECONDS = 3
SHORT_SECONDS = 60
LATE_SECONDS_PER_CHANGE = 120
HARMLESS_FAULTS = {"hang_machine", "hang_disk", "graceful_stop", "transfer_leader"}
"""During these a quorum is well, and the holder can reach it."""


@rule
def leases_never_expire_early(history):
    for lease, ends in _leases_with_ends(history):
        promises = [(call, lease.ttl) for call in [lease.grant, *lease.renewals] if call.ok]
        promises += [(call, call.result.remaining_ms / 1000) for call in lease.statuses if call.ok]
        for time, cluster, sign in ends:
            for call, seconds in promises:
                if call.cluster <= cluster and time < call.called + at_least(seconds):
                    raise Violation(f"a lease with {seconds} s left was gone at {time:.3f}", call, sign)
        if ends:
            yield "ends of leases"


@rule
def renewed_leases_survive(history):
    """Keep-alives that are sent steadily keep a lease, even if a stalled leader does not confirm them."""
    for lease, ends in _leases_with_ends(history):
        if lease.returned == lease.called:
            continue
        if ends and (end := min(ends, key=lambda each: each[0]))[0] <= lease.returned:
            last = max((call for call in [lease.grant, *lease.renewals] if call.ok), key=lambda call: call.called)
            has_begun_in_time = lease.called < last.called + lease.ttl / 2
            if has_begun_in_time and history.faults_between(last.called, end[0]) <= HARMLESS_FAULTS:
                raise Violation("a lease has expired while its holder sent keep-alives", last, end[2])
        yield "steadily renewed leases"


@rule
def leases_expire(history):
    for lease in history.of("lease"):
        last = max(call.returned for call in [lease.put, *lease.renewals])
        deadline = history.after_calm(last, at_most(lease.ttl) + LATE_SECONDS)
        for read in lease.reads:
            if read.ok and read.result.records and read.called > deadline:
                raise Violation(f"a lease of {lease.ttl} s, last renewed by {last:.3f}, has not expired", read)
            if read.ok and not read.result.records:
                yield "expired leases"


@rule
def long_leases_expire_on_time(history):
    """Each fault counts as time without a leader, and as one change. A new cluster gives the full time again."""
    for lease in history.of("lease"):
        if lease.ttl <= SHORT_SECONDS:
            continue
        for read in (each for each in lease.reads if each.ok):
            last = max(history.clusters[read.cluster].time, *(call.returned for call in [lease.put, *lease.renewals]))
            faults = [each for each in history.faults if each.ended > last and each.began < read.called]
            late = sum(each.ended - each.began + LATE_SECONDS_PER_CHANGE for each in faults)
            if read.result.records and read.called > last + at_most(lease.ttl + late) + LATE_SECONDS:
                raise Violation(f"a lease of {lease.ttl} s, last renewed by {last:.3f}, is late", *faults, read)
            if faults and not read.result.records:
                yield "long leases that have outlived a fault"


def _leases_with_ends(history):
    """Yield each lease with the signs that it had ended unrevoked, each as its time, its cluster and its record."""
    deletions = {}
    for watch in history.watches:
        for time, event in watch.events:
            if event.value is None and event.key.startswith("lease/"):
                deletions.setdefault(event.key, []).append((time, watch.listing.cluster, f"{watch}: {event}"))
    for lease in history.of("lease"):
        calls = [call for call in lease.renewals + lease.statuses if isinstance(call.error, LeaseNotFound)]
        calls += [call for call in lease.reads if call.ok and not call.result.records]
        ends = [(call.returned, call.cluster, call) for call in calls] + deletions.get(lease.key, [])
        yield (
            lease,
            [
                (time, cluster, sign)
                for time, cluster, sign in ends
                if history.is_kept(lease.put, cluster) and (lease.revoked is None or time < lease.revoked)
            ],
        )
