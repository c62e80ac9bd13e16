"""Checks a key with increments. The other checks know the value of each write in advance, but that of an increment
depends on the order. So this search follows the value itself. It ignores revisions."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice

from msgspec import UNSET

from raftkit_core.testing.linearizability.findings import Finding, finding
from raftkit_core.testing.linearizability.history import Operation
from raftkit_core.testing.linearizability.search import SEARCH_CHECK, OutOfBudget


def incremented(value: str | None, by: int) -> str | None:
    """The value after an increment; None if that is refused."""
    with suppress(ValueError):
        number = 0 if value is None else int(value)
        if value in (None, str(number)) and all(-(2**63) <= each < 2**63 for each in (number, number + by)):
            return str(number + by)
    return None


def search_counter(operations: Sequence[Operation], budget: int) -> tuple[list[Finding], int]:
    """As ``search``. A state is the value, with a bit for each known and each unknown operation that is placed."""
    ordered = sorted(operations, key=lambda each: each.called)
    known = [each for each in ordered if each.outcome != "unknown"]
    unknown = [each for each in ordered if each.outcome == "unknown"]
    stack: list[tuple[str | None, int, int]] = [(None, 0, 0)]
    seen = set()
    furthest = 0
    while stack:
        if (state := stack.pop()) in seen:
            continue
        seen.add(state)
        if len(seen) > budget:
            raise OutOfBudget
        value, placed, used = state
        first = (~placed & (placed + 1)).bit_length() - 1
        if first == len(known):
            return [], len(seen)
        furthest = max(furthest, first)
        moves = []
        first_return = known[first].returned
        for number, each in enumerate(islice(known, first, None), first):
            if each.called > first_return:
                break
            if not placed >> number & 1:
                first_return = min(first_return, each.returned)
                moves += [(after, placed | 1 << number, used) for after in _values_after(each, value)]
        tried = set()  # of equal writes with an unknown outcome, the earliest is as good as any
        for number, each in enumerate(unknown):
            command = each.kind, each.value, each.expected
            if each.called <= first_return and not used >> number & 1 and command not in tried:
                tried.add(command)
                moves += [(after, placed, used | 1 << number) for after in _values_after(each, value)]
        stack += reversed(moves)
    blocked = known[max(furthest - 3, 0) : furthest + 9]
    return [finding(SEARCH_CHECK, blocked[0].key, "no order explains the values of this counter", *blocked)], len(seen)


def _values_after(operation: Operation, value: str | None) -> Iterator[str | None]:
    """Yield the next value, if the operation's result fits ``value``."""
    if operation.kind == "get":
        yield from [value] if operation.found in (UNSET, value) else []
        return
    after = operation.value if isinstance(operation.value, str) else None
    may_hold = True
    may_fail = operation.if_revision is not UNSET
    if operation.kind == "increment":
        after = incremented(value, int(after or 1))
        may_hold = after is not None and operation.found in (UNSET, after)
        may_fail = after is None
    elif operation.kind == "cas":
        may_hold = operation.expected in (UNSET, value)
        may_fail = operation.expected != value
    elif operation.kind == "delete" and operation.outcome == "ok":
        may_hold = operation.changed is (value is not None)
    if operation.outcome == "refused":
        if may_fail:
            yield value
    elif may_hold:
        yield after
