"""Writes range deletions and the ends of leases to the audit log, because one such command can delete many keys."""

from collections.abc import Iterator
from typing import Any

from raftkit_core.errors import RaftError
from raftkit_core.kv.rules import parts_of
from raftkit_core.types.keys import DeleteRange, DeleteResult, ExpireLeases, If, IfResult, KeyRange, Revoke
from raftkit_http.api.middleware import Call
from raftkit_http.routes.rights import shown_range
from raftkit_http.server.access import audit_log

AUDITED = frozenset((DeleteRange, Revoke, ExpireLeases, If))
"""The types of the commands that may enter the audit log."""
SHOWN_DELETIONS = 8
"""The number of deletions of one command that are named."""


def audit_deletions(call: Call, command: Any, outcome: Any) -> None:
    """Log one line if ``command`` has deleted a range or ended a lease, or has tried to. ``outcome`` is its result, or
    its error."""
    if type(command) not in AUDITED:
        return
    done = [(what, result) for part, result in _ran(command, outcome) if (what := _deletion(part))]
    if not done:
        return
    named = ", ".join(what for what, _ in done[:SHOWN_DELETIONS]) + (
        f" and {len(done) - SHOWN_DELETIONS} more" if done[SHOWN_DELETIONS:] else ""
    )
    deleted = sum(result.deleted for _, result in done if isinstance(result, DeleteResult))
    end = f"{outcome.code}, outcome {outcome.outcome}" if isinstance(outcome, RaftError) else f"{deleted} deleted"
    audit_log.info("%s from %s: %s: %s", call.caller.name, call.host, named, end)


def _ran(command: Any, outcome: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the operations of ``command`` that ran, with their results. After an error, yield all that might have."""
    if isinstance(outcome, IfResult):
        for each in zip(command.then if outcome.succeeded else command.otherwise, outcome.results, strict=True):
            yield from _ran(*each)
    else:
        yield from ((part, outcome) for part in parts_of(command))


def _deletion(part: Any) -> str | None:
    match part:
        case DeleteRange(KeyRange() as keys):
            return f"delete {shown_range(keys)}"
        case Revoke(lease):
            return f"revoke the lease {lease}"
        case ExpireLeases(leases):
            return f"expire {len(leases)} leases"
    return None
