"""A reported outcome is true (reference/errors.md, guides/clients.md, operate/backup.md), and limits are those of
guides/keys.md and guides/timers.md."""

from raftkit_core.errors import BadCommand, BadRequest, CommandRejected, LeaseNotFound, RequestTooLarge
from suites.client_simulation.rules import Violation, rule


@rule
def nothing_fails_unexpectedly(history):
    """No node stops by itself, the cluster recovers from every fault, and clients raise only raftkit's errors."""
    if history.failures:
        raise Violation(history.failures[0])
    yield "runs"


@rule
def outcomes_are_true(history):
    """An acknowledged write is there, one that was not applied is not, and none is there twice."""
    writes = history.having("entry")
    for audit in history.of("audit"):
        for write in writes if audit.ok else ():
            if not write.entry.startswith(audit.prefix):
                continue
            count = audit.result.get(write.entry, 0)
            if count > 1:
                raise Violation(f"a write took effect {count} times", write, audit)
            if write.is_not_applied and count:
                raise Violation("a write that was reported as not applied took effect", write, audit)
            if write.ok and not count and write.returned < audit.called and history.is_kept(write, audit.cluster):
                raise Violation("an acknowledged write is lost", write, audit)
    for write in writes:
        yield "acknowledged entries" if write.ok else "refused entries" if write.is_not_applied else "unknown entries"
        if write.ok and hasattr(write, "uses"):
            yield "entries in sessions"


@rule
def refused_learner_is_no_member(history):
    for adding in history.having("members_afterwards"):
        if adding.is_not_applied and adding.node in adding.members_afterwards:
            raise Violation("a node is a member although adding it was reported as not applied", adding)
        yield "added learners"


@rule
def limits_are_as_stated(history):
    for call in history.having("is_allowed"):
        is_refused = isinstance(call.error, BadCommand | BadRequest | RequestTooLarge | CommandRejected)
        if is_refused and call.is_allowed and not isinstance(call.error, LeaseNotFound):
            raise Violation("a request within a limit was refused", call)
        if call.ok and not call.is_allowed:
            raise Violation("a request beyond a limit was accepted", call)
        if call.ok or is_refused:
            yield "requests at limits"
            yield f"limit: {call.limit}"
