"""Turns the snapshot frames and the effects of a replicated class into rows. This runs on the reader's side, so it
costs the nodes nothing. With the class, keys and values get their types; without it, they are JSON-like data."""

from collections import deque
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from functools import reduce
from typing import Any

from msgspec import UNSET

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.editing.omitted_fields import NO_RECORDS, Place, places_of
from raftkit_core.replicated.encoding.copying import Entries, Shape
from raftkit_core.replicated.encoding.json_form import decoded, encoded, joined, shown
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.encoding.snapshot_frames import frame, take_frames
from raftkit_core.replicated.encoding.stored_form import MARK
from raftkit_core.replicated.encoding.values import ENCODING_ERRORS
from raftkit_core.replicated.leader.effects import CLEAR, MOVE, REMOVE, WINDOW, Assignment, Step, decode_effect
from raftkit_core.replicated.leader.paths import require_attributes
from raftkit_core.replicated.running.snapshots import HEADER_FRAME
from raftkit_core.state_machine.change_sets import Change, ChangeSet
from raftkit_core.types.data import AppliedEffect

_END = "<end>"


def end_frame(cluster: str, index: int) -> bytes:
    """The frame that ends an export."""
    return frame(_END, encoded((cluster, index)))


def layout_frame(layout: bytes) -> bytes:
    """The frame that begins an export. It has the part of a snapshot's header that a reader needs."""
    return frame(HEADER_FRAME, encoded({"layout": layout}))


class _Rows:
    def __init__(self, kind: Any) -> None:
        attributes = {} if kind is None else kind.__raftkit__.attributes
        self._shapes: dict[str, Shape] = {name: each.shape_under(Rules.EXACT) for name, each in attributes.items()}
        self.layout = b""
        self._places: dict[str, Place] = {}

    def _use_layout(self, layout: bytes) -> None:
        self.layout = layout
        self._places = {name: each for name, each in places_of(layout).items() if name not in self._shapes}

    def _row(self, op: str, path: tuple[Any, ...], value: Any = UNSET, last: type = dict) -> Change:
        """``last`` is the kind of the innermost container. Raises: ConfigError if the data does not fit the class."""
        if (shape := self._shapes.get(path[0])) is None:
            return Change(op, tuple(map(shown, path)), shown(value))
        try:
            keys = [path[0]]
            for key in path[1:]:
                entries = _entries(shape, last if len(keys) == len(path) - 1 else dict)
                keys += entries.decode_keys(encoded([key]))
                shape = entries.value
            if op in ("set", "append", "appendleft"):
                shape = shape if op == "set" else shape.tracked[deque].value
                value = shape.whole(shape.decode(encoded(value))[0], may_be_stored=False)
        except (*ENCODING_ERRORS, LookupError) as error:
            hint = "use the class that the nodes run, or none"
            raise ConfigError(f"the data in {path[0]} does not fit this class: {error}", hint=hint) from error
        return Change(op, tuple(keys), value)


def _entries(shape: Shape, kind: type) -> Entries:
    """The types in the container of ``shape``. ``kind`` chooses among the members of a union."""
    return shape.tracked[max(shape.tracked, key=lambda each: issubclass(each, kind))]


class ExportRows(_Rows):
    """A dict has a row for itself and one for each key. Any other attribute has one row."""

    def __init__(self, kind: Any, names: Sequence[str]) -> None:
        super().__init__(kind)
        self._names = names
        self._seen: list[str] = []
        self._buffer = bytearray()
        self._is_split = False
        self._path: tuple[Any, ...] = ()
        self._value: Any = None
        """The value at ``_path``, which the next frame may continue."""

    def feed(self, chunk: bytes) -> ChangeSet:
        """Return the rows that ``chunk`` completes. Raises: NotFound, ConfigError; one of ENCODING_ERRORS."""
        self._buffer += chunk
        rows: list[Change] = []
        for name, part in take_frames(self._buffer):
            if name == _END:
                require_attributes(self._names, self._seen)
                self._add(rows, (), None)
                cluster, index = decoded(part)
                return ChangeSet(cursor=f"{cluster}:{index}", index=index, changes=rows)
            if name == HEADER_FRAME:
                self._use_layout(decoded(part)["layout"])
            if name.startswith("<"):
                continue
            if is_first := name not in self._seen:
                self._seen.append(name)
            if not self._names or name in self._names:
                self._add_part(rows, name, self._places.get(name, NO_RECORDS).whole(decoded(part)), is_first)
        return ChangeSet(changes=rows)

    def _add_part(self, rows: list[Change], name: str, part: Any, is_first: bool) -> None:
        if is_first:
            is_dict = type(part) is dict and MARK not in part and part.keys() != {"maxlen", "items"}
            shape = self._shapes.get(name)
            self._is_split = is_dict and (shape is None or bool(shape.tracked and not shape.has_length_limit))
            if self._is_split:
                self._add(rows, (name,), {})
        if not self._is_split:
            self._add(rows, (name,), part)
            return
        for key, value in part.items():
            self._add(rows, (name, key), value)

    def _add(self, rows: list[Change], path: tuple[Any, ...], value: Any) -> None:
        if path == self._path:
            value = joined(self._value, value)
        elif self._path:
            rows.append(self._row("set", self._path, self._value))
        self._path = path
        self._value = value


class StoredRows(ExportRows):
    """Its rows have the results of ``json_form.decoded``, which can be encoded again without a loss."""

    def _row(self, op: str, path: tuple[Any, ...], value: Any = UNSET, last: type = dict) -> Change:
        return Change(op, path, value)


class EffectRows(_Rows):
    def change_sets(self, effects: Sequence[AppliedEffect]) -> list[ChangeSet]:
        """Commands that have changed no attribute are left out. Raises: ConfigError."""
        return [found for each in effects if each.value and (found := self._change_set(each)).changes]

    def _row(self, op: str, path: tuple[Any, ...], value: Any = UNSET, last: type = dict) -> Change:
        if (place := self._places.get(path[0], NO_RECORDS)) is not NO_RECORDS:
            keys = [path[0]]
            for key in path[1:]:
                keys.append(place.whole_key(key))
                place = place.inner()
            path = tuple(keys)
            if op in ("set", "append", "appendleft"):
                value = (place if op == "set" else place.inner()).whole(value)
        return super()._row(op, path, value, last)

    def _change_set(self, applied: AppliedEffect) -> ChangeSet:
        if applied.layout and applied.layout != self.layout:
            self._use_layout(applied.layout)
        effect = decode_effect(applied.value)
        rows = []
        if isinstance(effect, Assignment):
            rows.append(self._row("set", (effect.attribute, effect.key), effect.value))
        else:
            for number, (path, steps) in enumerate(effect.changes):
                rows += self._of_steps(path, steps, effect.deque_lengths.get(number))
            for number, (name, keys, typed) in enumerate(effect.typed_changes):
                path = () if name is None else (name, *(decoded(key)[0] for key in keys))
                steps = [(action, reduce(joined, map(decoded, parts))) for action, parts in typed]
                rows += self._of_steps(path, steps, effect.deque_lengths.get(~number))
        return ChangeSet(
            cursor=f"{applied.cluster}:{applied.revision}",
            index=applied.revision,
            method=effect.method or None,
            date=datetime.fromtimestamp(effect.date, UTC) if effect.method else None,
            changes=rows,
        )

    def _of_steps(self, path: tuple[Any, ...], steps: list[Step], old_length: int | None) -> Iterator[Change]:
        if steps[-1][0] == WINDOW:
            yield from self._of_deque(path, steps, old_length)
            return
        for action, data in steps:
            if action == CLEAR:
                yield self._row("clear", path)
            elif action == REMOVE:
                yield from (self._row("delete", (*path, key)) for key in data)
            elif type(data) is list:
                yield from (self._row("add", (*path, item), last=set) for item in data)
            elif action != MOVE:
                yield from (self._row("set", (*path, key), value) for key, value in data.items())

    def _of_deque(self, path: tuple[Any, ...], steps: list[Step], old_length: int | None) -> Iterator[Change]:
        (_, items), (_, (first, length)) = steps
        start, end = max(first, 0), first + length  # the positions of the items that stay
        while end > start and end - 1 in items and end > (old_length or 0):
            end -= 1
        if start >= end:
            start = end = first
            if old_length != 0:
                yield self._row("clear", path)
        elif old_length is None:
            yield self._row("keep", path, [start, end])
        else:
            removed = {"popleft": start, "pop": old_length - end}
            yield from (self._row(op, path, count) for op, count in removed.items() if count)
        yield from (self._row("set", (*path, at - start), items[at], deque) for at in items if start <= at < end)
        yield from (self._row("appendleft", path, items[at]) for at in reversed(range(first, start)))
        yield from (self._row("append", path, items[at]) for at in range(end, first + length))
