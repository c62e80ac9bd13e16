"""Checks the commands of level 3 for what their types cannot express, before they may enter the log."""

from bisect import bisect_left
from collections.abc import Sequence
from datetime import timedelta
from math import ceil

from raftkit_core.errors import BadCommand
from raftkit_core.kv.ranges import text_bounds
from raftkit_core.kv.rules import named_keys, parts_of, shown
from raftkit_core.types.keys import (
    MAX_IF_DEPTH,
    MAX_IF_ITEMS,
    MAX_IF_TOTAL,
    MAX_LEASE_TTL_MS,
    MIN_LEASE_TTL_MS,
    Compare,
    DeleteRange,
    Grant,
    If,
    IfOperation,
    Increment,
    Owned,
    PutRecord,
    RecordCommand,
)
from raftkit_core.types.kv import MAX_KEY_BYTES, Delete, Put

_Writes = tuple[set[str], list[tuple[str, str]]]
"""The keys that operations may put, and the bounds of the ranges that they may delete."""


def check_key(key: str) -> None:
    """Raises: BadCommand if ``key`` is empty, too long or not valid Unicode."""
    try:
        size = len(key.encode())
    except UnicodeEncodeError as error:
        raise BadCommand(f"the key is not valid Unicode: {error}") from error
    if size == 0:
        raise BadCommand("the key is empty", hint="give a key of at least one character")
    if size > MAX_KEY_BYTES:
        raise BadCommand(f"the key has {size} bytes, at most {MAX_KEY_BYTES} are allowed", hint="use a shorter key")


def check_record_command(command: RecordCommand) -> None:
    """Check a command whose fields have the declared types. Raises: BadCommand."""
    if isinstance(command, Owned):
        command = command.command
    if isinstance(command, If):
        if (total := _count(command, 1)) > MAX_IF_TOTAL:
            raise BadCommand(
                f"the If has {total} comparisons and operations, at most {MAX_IF_TOTAL} are allowed",
                reason="too_many_operations",
            )
        _writes_of(command)
    for part in parts_of(command):
        if isinstance(key := named_keys(part), str):
            check_key(key)
        if isinstance(part, Compare) and (part.field == "value") != isinstance(part.operand, bytes):
            wanted = "bytes" if part.field == "value" else "a number"
            raise BadCommand(f"the {part.field} of a key must be compared with {wanted}")
        if isinstance(part, PutRecord) and part.ttl_ms and (part is not command or part.lease != 0):
            raise BadCommand(
                "a put with a time to live cannot name a lease or be part of an If",
                hint="leave out lease=None, which keeps the old time"
                if part.lease is None
                else "grant a lease, and give only that lease",
            )
    if isinstance(command, Grant) or (isinstance(command, PutRecord | Increment) and command.ttl_ms):
        _check_ttl(command.ttl_ms)


def _check_ttl(ttl_ms: int) -> None:
    if not MIN_LEASE_TTL_MS <= ttl_ms <= MAX_LEASE_TTL_MS:
        raise _bad_ttl(ttl_ms / 1000)


def ttl_ms_of(seconds: object) -> int:
    """Convert a time to live to milliseconds, rounded up. Raises: BadCommand."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        hint = "pass ttl.total_seconds()" if isinstance(seconds, timedelta) else "for example ttl=30"
        raise BadCommand(f"a time to live (ttl) must be a number of seconds, not {type(seconds).__name__}", hint=hint)
    if not MIN_LEASE_TTL_MS <= seconds * 1000 <= MAX_LEASE_TTL_MS:
        raise _bad_ttl(seconds)
    return ceil(round(seconds * 1000, 6))


def _bad_ttl(given: object) -> BadCommand:
    return BadCommand(
        f"a time to live must be {MIN_LEASE_TTL_MS / 1000} to {MAX_LEASE_TTL_MS // 1000} seconds, not {given!r}"
    )


def _count(command: If, depth: int) -> int:
    """Return the number of comparisons and operations in ``command``. Raises: BadCommand if it is too wide or deep."""
    if depth > MAX_IF_DEPTH:
        raise BadCommand(f"at most {MAX_IF_DEPTH} If may be nested in each other")
    lengths = len(command.compares), len(command.then), len(command.otherwise)
    if max(lengths) > MAX_IF_ITEMS:
        raise BadCommand(
            f"a list of the If has {max(lengths)} items, at most {MAX_IF_ITEMS} are allowed",
            reason="too_many_operations",
        )
    nested = [each for each in (*command.then, *command.otherwise) if isinstance(each, If)]
    return sum(lengths) + sum(_count(each, depth + 1) for each in nested)


def _writes_of(operation: IfOperation) -> _Writes:
    if isinstance(operation, If):
        (puts, deleted), (other_puts, other_deleted) = _joined(operation.then), _joined(operation.otherwise)
        return puts | other_puts, deleted + other_deleted
    if isinstance(operation, (Put, PutRecord)):
        return {operation.key}, []
    if isinstance(operation, (Delete, DeleteRange)):
        return set(), [text_bounds(operation.key if isinstance(operation, Delete) else operation.keys)]
    return set(), []


def _joined(operations: Sequence[IfOperation]) -> _Writes:
    """Return the writes of operations that run together. Raises: BadCommand if one puts a key that another puts or
    deletes."""
    writes = [_writes_of(operation) for operation in operations]
    puts: set[str] = set()
    for own, _ in writes:
        if own & puts:
            raise _repeated(min(own & puts))
        puts |= own
    ordered = sorted(puts)
    for own, deleted in writes:
        others = [key for key in ordered if key not in own] if own and deleted else ordered
        for low, high in deleted:
            if (at := bisect_left(others, low)) < len(others) and others[at] < high:
                raise _repeated(others[at])
    return puts, [bounds for _, deleted in writes for bounds in deleted]


def _repeated(key: str) -> BadCommand:
    return BadCommand(
        f"the If may change the key {shown(key)} more than once",
        hint="give one operation for each key",
        reason="duplicate_key",
    )
