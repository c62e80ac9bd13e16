"""The effect of a command that the leader has run: how it is encoded in the log, and how every node applies it.

An effect lists the changes of each container in *steps*. A node first decodes and hashes them piece by piece, which
changes nothing, and then makes all changes at once. No code of the application runs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import islice, repeat
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec import Raw

from raftkit_core.errors import CommandRejected, ErrorInfo, from_info, to_info
from raftkit_core.replicated import exact
from raftkit_core.replicated.containers import ABSENT, StateDict
from raftkit_core.replicated.deques import StateDeque
from raftkit_core.replicated.frames import FIRST_ITEMS, parts_of
from raftkit_core.replicated.hashing import entry_hashes, item_mark, neighbours_hash, partial_hashes
from raftkit_core.replicated.state import State
from raftkit_core.replicated.timers import Timer
from raftkit_core.replicated.values import NewerFields, are_plain
from raftkit_core.replicated.view import View
from raftkit_core.state_machine.effects import LARGE_EFFECT_BYTES
from raftkit_core.state_machine.nesting import with_stack_headroom

CLEAR, REMOVE, REPLACE, ADD, MOVE, WINDOW = range(6)
"""What a step does, and what its data is:

- CLEAR empties a dict or set.
- REMOVE has a list of keys or set items.
- REPLACE has a dict with new values for existing keys, or with the new items of a deque by position.
- ADD has a dict to append to a dict, or a list of items for a set.
- MOVE has a dict whose keys move to the end with their values.
- WINDOW has the first position and the length of a deque; see ``StateDeque``. It follows the deque's REPLACE.
"""

Step: TypeAlias = tuple[int, Any]
Change: TypeAlias = tuple[tuple[Any, ...], list[Step]]
"""The path of a container, and its steps."""

_HASHES_IN_A_STEP = 32
_get = dict.get


class Effect(NamedTuple):
    changes: list[Change]
    timers: list[tuple[bytes, Timer | None]]
    """The new timer for each key; None removes it."""
    last_id: int
    result: Any
    refusal: CommandRejected | None


class _Encoded(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    changes: list[tuple[str | None, list[Raw], list[tuple[int, list[Raw]]]]]
    """The attribute (None for the root, whose keys are the attributes), the further keys of the path, and the steps.
    The data of a step is split into parts, as in a snapshot."""
    result: Raw
    last_id: int = 0
    timers: list[tuple[bytes, Timer | None]] = []
    refusal: ErrorInfo | None = None


_decode = msgspec.msgpack.Decoder(_Encoded).decode
_by_name = msgspec.msgpack.Decoder(dict[str, Raw]).decode
decode_result = partial(with_stack_headroom, msgspec.msgpack.decode)

# --- encoding ---------------------------------------------------------------------------------------------------------


def encode_change(container: Any, steps: list[Step]) -> Any:
    """Return a change of ``container`` for :func:`encode_effect`. Raises: one of ENCODING_ERRORS."""
    name, *keys = container.path or (None,)
    parts = [(action, _parts(container, data)) for action, data in steps]
    return name, [Raw(exact.encode([key])) for key in keys], parts


def _parts(container: Any, data: Any) -> list[Raw]:
    is_dict = type(data) is dict
    if data is None or (len(data) <= FIRST_ITEMS and (not is_dict or are_plain(data.values()))):
        return [Raw(exact.encode(data))]
    parts = View(container, exact.encode).parts_of_items(data.items()) if is_dict else parts_of(data, exact.encode)
    return list(map(Raw, parts))


def encode_effect(changes: list[Any], result: bytes, effect: Effect) -> bytes:
    refusal = None if effect.refusal is None else to_info(effect.refusal)
    return exact.encode(_Encoded(changes, Raw(result), effect.last_id, effect.timers, refusal))


# --- decoding ---------------------------------------------------------------------------------------------------------


def decode_effect(state: State, encoded: bytes) -> Iterator[Effect | None]:
    """Yield None after each piece of work, and the effect last. Its values belong to ``state``."""
    data, changes = with_stack_headroom(_decode, encoded), list[Change]()
    for name, keys, encoded_steps in data.changes:
        container: Any = state.root if name is None else _get(state.root, name)
        for key in keys:
            container = _get(container, *container.entries.decode_keys(key))
        steps = [(action, _empty(container, action)) for action, _ in encoded_steps]
        for (action, found), (_, parts) in zip(steps, encoded_steps, strict=True):
            for part in parts:
                _add_part(state, container, action, found, part)
                if len(encoded) > LARGE_EFFECT_BYTES:
                    yield None
        changes.append((container.path, steps))
    refusal: Any = None if data.refusal is None else from_info(data.refusal)
    yield Effect(changes, data.timers, data.last_id, decode_result(data.result), refusal)


def _empty(container: Any, action: int) -> Any:
    return {} if action in (REPLACE, MOVE) or (action == ADD and isinstance(container, dict)) else []


def _add_part(state: State, container: Any, action: int, found: Any, part: Raw) -> None:
    if action == WINDOW:
        found += msgspec.msgpack.decode(part)
    elif action == MOVE:
        found.update(container.entries.decode_items(part, has_values=False))
    elif type(found) is list:
        found += () if action == CLEAR else container.entries.decode_keys(part)
    elif container.path:
        state.fill_dict(container, found, container.entries.decode_items(part))
    else:
        values = with_stack_headroom(_by_name, part)
        state.fill_dict(container, found, {name: state.shapes[name].decode(values[name])[0] for name in values})


# --- applying ---------------------------------------------------------------------------------------------------------


def hash_changes(state: State, changes: list[Change]) -> Iterator[int | None]:
    """Yield None after each piece of work, and last the amount by which ``changes`` would change the state's hash."""
    total = count = 0
    for path, steps in changes:
        container = state.container_at(path)
        for each in (_deque_hashes if type(container) is StateDeque else _hashes)(container, steps, state.newer):
            total += each
            if not (count := count + 1) % _HASHES_IN_A_STEP:
                yield None
    yield total


def _hashes(container: Any, steps: list[Step], newer: NewerFields) -> Iterator[int]:
    seed, is_dict = container.seed, isinstance(container, dict)
    for action, data in steps:
        if action == CLEAR:
            yield seed**2
            yield from map(int.__neg__, partial_hashes(container, newer))
        if action in (REMOVE, REPLACE):
            old = map(_get, repeat(container), data) if is_dict else repeat(None)
            yield from map(int.__neg__, entry_hashes(seed, data, old, newer))
        if action in (REPLACE, ADD):
            yield from entry_hashes(seed, data, data.values() if is_dict else repeat(None), newer)


def _deque_hashes(container: StateDeque, steps: list[Step], newer: NewerFields) -> Iterator[int]:
    (_, items), (_, (first, length)) = steps
    left, right = _dropped(container, first, length)
    old = dict(enumerate(islice(deque.__iter__(container), left)))
    old.update(zip(range(len(container) - 1, len(container) - 1 - right, -1), deque.__reversed__(container)))  # noqa: B905
    marks: dict[int, tuple[int, int]] = {}
    """The checksums of the old and the new item at each changed position, and beside it."""
    for position in sorted({each - step for each in (*old, *items) for step in (0, 1)}):
        for each in (position, position + 1):
            if each not in marks:
                before = old[each] if each in old else container.item_at(each)
                after = items.get(each, ABSENT if each in old else before)
                marks[each] = (mark := item_mark(before, newer)), mark if after is before else item_mark(after, newer)
        (old_left, new_left), (old_right, new_right) = marks[position], marks[position + 1]
        seed = container.seed
        yield neighbours_hash(seed, new_left, new_right) - neighbours_hash(seed, old_left, old_right)


def _dropped(container: StateDeque, first: int, length: int) -> tuple[int, int]:
    """Return how many items are dropped on the left and on the right to reach a window."""
    start, end = max(first, 0), min(first + length, len(container))
    return (start, len(container) - end) if start < end else (len(container), 0)


def make_changes(state: State, changes: list[Change]) -> int:
    """Return the hash of the initial values that have been replaced. They may differ from release to release, so they
    must not count in what nodes compare."""
    initial = 0
    for path, steps in changes:
        container = state.container_at(path)
        state.keep_for_views(container)
        if type(container) is StateDeque:
            _change_deque(container, steps)
            continue
        is_dict = isinstance(container, StateDict)
        for action, data in steps:
            if action == CLEAR:
                (dict.clear if is_dict else set.clear)(container)
            elif not is_dict:
                (set.update if action == ADD else set.difference_update)(container, data)
            elif action == REMOVE:
                deque(map(dict.pop, repeat(container), data, repeat(None)), 0)
            elif action == MOVE:
                dict.update(container, [(key, dict.pop(container, key)) for key in data])
            else:
                if not path and (names := state.unassigned.intersection(data)):
                    initial = sum(entry_hashes(0, names, map(_get, repeat(container), names), state.newer))
                    state.unassigned -= names
                dict.update(container, data)
    return initial


def _change_deque(container: StateDeque, steps: list[Step]) -> None:
    (_, items), (_, (first, length)) = steps
    left, right = _dropped(container, first, length)
    for pop, count in ((deque.popleft, left), (deque.pop, right)):
        deque(map(pop, repeat(container, count)), 0)
    start = left if container else first
    end = start + len(container)
    for position, item in items.items():
        if start <= position < end:
            deque.__setitem__(container, position - start, item)
    deque.extendleft(container, map(items.__getitem__, range(start - 1, first - 1, -1)))
    container.load(map(items.__getitem__, range(end, first + length)))
