"""Searches for an order of all operations that a real register could have produced, or proves that there is none.

This is Wing and Gong's algorithm with Lowe's memoization, as in porcupine. The calls and returns of one key are in a
doubly linked list. An operation whose call comes before the first return may be next. It is removed from the list, and
put back if no order of the rest fits. A pair (operations placed, state) that failed is not tried again.

There are two additions. The history is split wherever no operation is in progress, so that the sets stay small. And a
write of unknown outcome is placed only directly before an operation that needs its effect; anywhere else it could as
well be left out.
"""

from collections.abc import Iterator, Sequence

from msgspec import UNSET, UnsetType

from raftkit_core.testing.linearizability.findings import Finding, finding
from raftkit_core.testing.linearizability.history import Operation

SEARCH_CHECK = "search"
DEFAULT_BUDGET = 2_000_000
"""Search steps for one key. They take about ten seconds."""

KEEP = -1
ABSENT_STATE = 0
"""The number of the state in which the key does not exist. The search numbers all states ("versions") of a key."""


class OutOfBudget(Exception):
    """The search ran out of steps, so the result is undecided."""


class _Budget:
    def __init__(self, steps: int) -> None:
        self.left = steps


class Move:
    """An operation, reduced to a transition between the numbered states ("versions") of a key.

    ``admits`` holds the versions of the key on which it can run (None means all). ``target`` is the version it
    produces.
    """

    __slots__ = ("admits", "called", "operation", "returned", "target")

    def __init__(self, operation: Operation, admits: frozenset[int] | None, target: int) -> None:
        self.operation = operation
        self.called = operation.called
        self.returned = operation.returned
        self.admits = admits
        self.target = target


def search(operations: Sequence[Operation], *, budget: int = DEFAULT_BUDGET) -> tuple[list[Finding], int]:
    """Search for a valid linearization of one key's operations, which ``settling.settle`` has prepared. Returns the
    violations found and the number of search steps taken.

    Raises: OutOfBudget.
    """
    moves, unknown, versions = _compile(operations)
    left = _Budget(budget)
    segments = _segments(moves)
    # Depth-first search over the segments, the stretches of the history between moments with no operation in progress.
    # Each frame lazily yields the possible end states of one segment.
    seen: set[tuple[int, int, int]] = set()
    furthest = 0
    entered = {ABSENT_STATE}
    """The versions that the key could have at the start of the furthest segment that the search reached."""
    frames = [_end_states(segments[0], unknown, ABSENT_STATE, 0, left)]
    while frames:
        way = next(frames[-1], None)
        if way is None:
            frames.pop()
            continue
        version, used = way
        if len(frames) == len(segments):
            return [], budget - left.left
        state = (len(frames), version, used)
        if state in seen:
            continue
        seen.add(state)
        if len(frames) > furthest:
            furthest = len(frames)
            entered = set()
        if len(frames) == furthest:
            entered.add(version)
        frames.append(_end_states(segments[len(frames)], unknown, version, used, left))
    blocked = [move.operation for move in segments[furthest]]
    held = " or ".join(versions.shown(version) for version in sorted(entered))
    message = f"the key held {held} before these operations, and no order of them explains their results"
    return [finding(SEARCH_CHECK, blocked[0].key, message, *blocked[:12])], budget - left.left


# --- versions and moves ---------------------------------------------------------------------------------------------


class _Versions:
    """All versions that the key can have.

    A version is either "absent" or a value with its revision, the log index of the write. The revision is UNSET if it
    is not known.
    """

    def __init__(self) -> None:
        self.values: list[str | None] = [None]
        self.revisions: list[int | UnsetType] = [0]
        self._numbers: dict[tuple[str | None, int | UnsetType], int] = {}
        self.known: set[int] = {0}

    def number(self, value: str | None, revision: int | UnsetType) -> int:
        found = self._numbers.get((value, revision))
        if found is None:
            found = self._numbers[value, revision] = len(self.values)
            self.values.append(value)
            self.revisions.append(revision)
            if revision is not UNSET:
                self.known.add(revision)
        return found

    def shown(self, number: int) -> str:
        value, revision = self.values[number], self.revisions[number]
        return "nothing" if value is None else repr(value) + ("" if revision is UNSET else f" @{revision}")

    def matching(self, value: str | UnsetType | None, revision: int | UnsetType) -> frozenset[int]:
        """Return the versions that match an observed value and revision. UNSET matches anything."""
        return frozenset(
            number
            for number, (its_value, its_revision) in enumerate(zip(self.values, self.revisions, strict=True))
            if (value is UNSET or its_value == value)
            and (
                revision is UNSET or its_revision == revision or (its_revision is UNSET and revision not in self.known)
            )
        )


def _compile(operations: Sequence[Operation]) -> tuple[list[Move], list[Move], _Versions]:
    """Convert operations into two lists of moves, which are transitions between states of the key.

    The first list holds the moves that certainly happened. The second holds the writes of unknown outcome that another
    move could depend on.
    """
    versions = _Versions()
    targets = [
        versions.number(operation.value, operation.revision)
        if operation.kind in ("put", "cas") and operation.outcome != "refused" and operation.value is not UNSET
        else KEEP
        for operation in operations
    ]
    everything = frozenset(range(len(versions.values)))
    compiler = _Compiler(versions, everything)
    definite: list[Move] = []
    unknown: list[Move] = []
    for operation, target in zip(operations, targets, strict=True):
        move = compiler.move(operation, target)
        (unknown if operation.outcome == "unknown" else definite).append(move)
    return definite, _needed(definite, unknown), versions


class _Compiler:
    def __init__(self, versions: _Versions, everything: frozenset[int]) -> None:
        self._versions = versions
        self._everything = everything

    def move(self, operation: Operation, target: int) -> Move:
        if operation.kind == "get":
            return Move(operation, self._versions.matching(operation.found, operation.revision), KEEP)
        condition = self._condition(operation)
        if operation.outcome == "refused":
            return Move(operation, self._where_it_may_fail(operation, condition), KEEP)
        if operation.kind == "delete":
            target = ABSENT_STATE
            if operation.outcome == "ok":
                absent = frozenset((ABSENT_STATE,))
                condition = _both(condition, self._everything - absent if operation.changed else absent)
        if operation.outcome == "ok" and operation.previous_revision is not UNSET and operation.changed:
            condition = _both(condition, self._versions.matching(UNSET, operation.previous_revision))
        return Move(operation, condition, target)

    def _condition(self, operation: Operation) -> frozenset[int] | None:
        if operation.kind == "cas":
            return self._versions.matching(operation.expected, UNSET)
        if operation.if_revision is not UNSET:
            return self._versions.matching(UNSET, operation.if_revision)
        return None

    def _where_it_may_fail(self, operation: Operation, condition: frozenset[int] | None) -> frozenset[int]:
        if condition is None:
            return frozenset()  # an operation without a condition can never be refused
        vague = frozenset(number for number in condition if self._versions.revisions[number] is UNSET)
        certain = condition if operation.kind == "cas" else condition - vague
        return self._everything - certain


def _both(one: frozenset[int] | None, other: frozenset[int]) -> frozenset[int]:
    return other if one is None else one & other


def _needed(definite: list[Move], unknown: list[Move]) -> list[Move]:
    """Keep only the writes of unknown outcome that another move could depend on.

    The filter runs until nothing changes, because dropping one write can make another write unnecessary.
    """
    while True:
        kept = [
            move
            for move in unknown
            if any(
                other.admits is not None and move.target in other.admits
                for other in (*definite, *unknown)
                if other is not move
            )
        ]
        if len(kept) == len(unknown):
            return kept
        unknown = kept


# --- segments -------------------------------------------------------------------------------------------------------


def _segments(moves: list[Move]) -> list[list[Move]]:
    """Split the moves into segments at each moment when no move is in progress.

    Writes of unknown outcome never end, so they are not part of any segment.
    """
    segments: list[list[Move]] = []
    last_return = float("-inf")
    for move in sorted(moves, key=lambda move: move.called):
        if not segments or move.called > last_return:
            segments.append([])
        segments[-1].append(move)
        last_return = max(last_return, move.returned)
    return segments or [[]]


def _end_states(
    moves: list[Move], unknown: list[Move], version: int, used: int, budget: _Budget
) -> Iterator[tuple[int, int]]:
    """Try the valid orders of ``moves``, and yield each distinct result once: the state of the key, and a bit set of
    the writes of unknown outcome that the order used."""
    followers, is_return, head = _event_list(moves)
    count = len(moves)
    before = [0] * len(followers)
    for entry, follower in enumerate(followers):
        before[follower] = entry
    admits = [move.admits for move in moves]
    targets = [move.target for move in moves]
    memory: set[tuple[int, int, int]] = set()
    found: set[tuple[int, int]] = set()
    stack: list[tuple[int, int, int, list[tuple[int, int]], int]] = []
    placed = 0
    entry = followers[head]
    alternatives: list[tuple[int, int]] | None = None
    choice = 0
    while True:
        if entry == head:  # no return is left in the list: everything is placed
            if (version, used) not in found:
                found.add((version, used))
                yield version, used
        elif not is_return[entry]:
            if alternatives is None:
                fits = admits[entry]
                if fits is None or version in fits:
                    alternatives = [(version, used)]
                else:
                    limit = _first_return(followers, is_return, entry, moves, count)
                    alternatives = _unknown_chains(unknown, fits, version, used, limit) if unknown else []
                choice = 0
            if choice < len(alternatives):
                seen_version, now_used = alternatives[choice]
                target = targets[entry]
                next_version = seen_version if target == KEEP else target
                budget.left -= 1
                if budget.left < 0:
                    raise OutOfBudget
                now_placed = placed | (1 << entry)
                state = (now_placed, next_version, now_used)
                if state in memory:
                    choice += 1
                    continue
                memory.add(state)
                stack.append((entry, version, used, alternatives, choice))
                placed, version, used = now_placed, next_version, now_used
                for lifted in (entry, entry + count):
                    previous, following = before[lifted], followers[lifted]
                    followers[previous], before[following] = following, previous
                entry = followers[head]
                alternatives = None
                continue
            entry = followers[entry]
            alternatives = None
            continue
        # Reached a return whose call is not placed, or the end: undo the last placement and try the next choice.
        if not stack:
            return
        entry, version, used, alternatives, choice = stack.pop()
        placed &= ~(1 << entry)
        for lowered in (entry + count, entry):
            followers[before[lowered]] = before[followers[lowered]] = lowered
        choice += 1


def _event_list(moves: list[Move]) -> tuple[list[int], list[bool], int]:
    """Build a circular linked list of calls and returns in time order. Returns (next entries, is-return flags, head).

    Entry i is the call of move i, entry i + count is its return, and the last entry is the head.
    """
    count = len(moves)
    events = [(move.called, 0, number) for number, move in enumerate(moves)]
    events += [(move.returned, 1, number + count) for number, move in enumerate(moves)]
    events.sort()  # at equal times calls sort first, so that such operations count as concurrent
    head = 2 * count
    followers = [0] * (head + 1)
    previous = head
    for _, _, entry in events:
        followers[previous] = entry
        previous = entry
    followers[previous] = head
    return followers, [False] * count + [True] * count + [False], head


def _first_return(followers: list[int], is_return: list[bool], entry: int, moves: list[Move], count: int) -> float:
    while not is_return[entry]:
        entry = followers[entry]
    return moves[entry - count].returned


def _unknown_chains(
    unknown: list[Move], fits: frozenset[int], version: int, used: int, limit: float
) -> list[tuple[int, int]]:
    """Find the ways in which writes of unknown outcome can take the key from ``version`` to one of the versions in
    ``fits``. Returns the version reached and the new value of ``used`` for each way.

    A way may use only writes that are not in the bit set ``used``, and that were called by the time ``limit``.
    """
    ways = []
    for number, move in enumerate(unknown):
        bit = 1 << number
        if used & bit or move.called > limit or move.target not in fits:
            continue
        if move.admits is None or version in move.admits:
            ways.append((move.target, used | bit))
        else:
            ways += [
                (move.target, more) for _, more in _unknown_chains(unknown, move.admits, version, used | bit, limit)
            ]
    return ways
