"""Adds to untyped stored data the fields that were left out at their default, for readers that lack the class.

A record lacks a field if it is a struct with ``omit_defaults``, if the field was added later, or if it is a dataclass
that a release up to 0.1.16 has read without it. A ``Layout`` has the defaults, and its lines say where the records are.
"""

import ast
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate
from typing import Any

import msgspec

from raftkit_core.replicated.editing.layouts import Layout, stored_default
from raftkit_core.replicated.encoding.json_form import RecordKey, decoded, encoded
from raftkit_core.replicated.encoding.stored_form import MARK

_MAPPING_NAMES = ("dict", "defaultdict", "Counter", "OrderedDict")


@dataclass(eq=False)
class _Record:
    name: str
    options: dict[str, Any]
    fields: dict[str, Place] = field(default_factory=dict)
    defaults: dict[str, bytes] = field(default_factory=dict)

    def named(self, data: Any) -> dict[Any, Any] | None:
        """Return the fields in ``data`` by name; None if it is not such a record."""
        tag = self.options.get("tag")
        if type(data) is dict:
            has_tag = tag is None or data.get(self.options["tag_field"]) == tag
            return data if has_tag and "array_like" not in self.options else None
        if "array_like" not in self.options or (tag is not None and tag not in data[:1]):
            return None
        return dict(zip(self.fields, data[tag is not None :], strict=False))

    def is_likely(self, named: dict[Any, Any]) -> bool:
        if MARK in named:
            return bool(named[MARK][0] == self.name)
        given = named.keys() - {self.options.get("tag_field")}
        return self.fields.keys() - self.defaults.keys() <= given <= self.fields.keys()

    def whole(self, data: Any, named: dict[Any, Any]) -> Any:
        found = {}
        added = []
        for name, place in self.fields.items():
            if name in named:
                found[name] = named[name] if place is NO_RECORDS else place.whole(named[name])
            elif name in self.defaults:
                found[name] = place.whole(decoded(stored_default(self.defaults[name])))
                added.append(name)
        if type(data) is not dict:
            start = int("tag" in self.options)
            return type(data)([*data[:start], *found.values(), *data[start + len(found) :]])
        if not added:
            return data | found
        if MARK in data:
            name, unset, classes = data[MARK]
            found[MARK] = [name, [*unset, *added], classes]
        return {name: each for name, each in data.items() if name not in found} | found


@dataclass(eq=False)
class Place:
    """The records that a declared type has, itself or in its collections. A union has those of all its members."""

    records: list[_Record] = field(default_factory=list)
    keys: Place | None = None
    values: Place | None = None
    items: Place | None = None
    positions: Sequence[Place] = ()

    def whole(self, data: Any) -> Any:
        """Return the result of ``json_form.decoded`` with all fields. A record whose class is in doubt is unchanged."""
        if self is NO_RECORDS or type(data) not in (dict, list, tuple, RecordKey):
            return data
        if type(data) is RecordKey:
            return RecordKey(encoded(self.whole(decoded(data))))
        if type(data) is not dict:
            if len(data) == len(self.positions) > 0:
                return type(data)(map(Place.whole, self.positions, data, strict=False))
            if self.items is not None:
                return type(data)(map(self.items.whole, data))
        elif self.keys is not None and self.values is not None and MARK not in data:
            return {self.keys.whole(key): self.values.whole(each) for key, each in data.items()}
        elif self.items is not None and data.keys() == {"maxlen", "items"}:
            return data | {"items": self.whole(data["items"])}
        fitting = [(each, named) for each in self.records if (named := each.named(data)) is not None]
        results = [each.whole(data, named) for each, named in fitting if len(fitting) == 1 or each.is_likely(named)]
        return results[0] if results and results.count(results[0]) == len(results) else data

    def whole_key(self, key: Any) -> Any:
        """Complete a key of this dict, or an item of this set."""
        return (self.keys or self.items or NO_RECORDS).whole(key)

    def inner(self) -> Place:
        """The place of the values of this dict, or of the items of this deque."""
        return self.values or self.items or NO_RECORDS


NO_RECORDS = Place()


@lru_cache(16)
def places_of(encoded_layout: bytes) -> dict[str, Place]:
    """Return the place of each attribute. Raises: msgspec.DecodeError."""
    layout = msgspec.msgpack.decode(encoded_layout, type=Layout)
    return {name: _Parser(layout).attribute(name) for name in layout.firsts}


class _Parser:
    """Reads the lines of one attribute. They are Python's syntax, but nothing in them is run."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._records: dict[str, list[_Record]] = {}

    def attribute(self, name: str) -> Place:
        (_, declaration), *lines = self._layout.lines[name]
        annotations: list[tuple[_Record, dict[str, str]]] = []
        for at, (owner, line) in enumerate(lines):
            if not line.startswith(f"class {owner}("):
                continue
            call: Any = ast.parse("_" + line.removeprefix(f"class {owner}"), mode="eval").body
            options = {each.arg: ast.literal_eval(each.value) for each in call.keywords}
            following = [text for _, text in lines[at + 1 :]]
            for stored in (each for each in self._layout.records if each.name == owner):
                fields = dict(zip(stored.fields, following, strict=False))
                if all(fields.get(each, "").startswith(f"{each}: ") for each in stored.fields):
                    record = _Record(owner, options, defaults=stored.defaults)
                    self._records.setdefault(owner, []).append(record)
                    annotations.append((record, fields))
        for record, fields in annotations:
            record.fields = {each: self._declared(each, line) for each, line in fields.items()}
        return self._declared(name, declaration)

    def _declared(self, name: str, line: str) -> Place:
        """Read ``name: annotation = default``. A text in the annotation may have an equals sign too."""
        for annotation in accumulate(line.removeprefix(f"{name}: ").split(" = "), "{} = {}".format):
            with suppress(SyntaxError):
                return self._place(ast.parse(annotation, mode="eval").body)
        return NO_RECORDS

    def _place(self, node: ast.expr) -> Place:
        if not any(ast.unparse(each) in self._records for each in ast.walk(node)):
            return NO_RECORDS
        place = Place()
        self._add(place, node)
        return place

    def _add(self, place: Place, node: ast.expr) -> None:
        if (records := self._records.get(ast.unparse(node))) is not None:
            place.records += records
        elif isinstance(node, ast.BinOp):
            self._add(place, node.left)
            self._add(place, node.right)
        elif isinstance(node, ast.Subscript):
            kind = ast.unparse(node.value)
            arguments = node.slice.elts if isinstance(node.slice, ast.Tuple) else [node.slice]
            if kind == "Annotated":
                self._add(place, arguments[0])
            elif kind in _MAPPING_NAMES:
                place.keys = NO_RECORDS if place.keys else self._place(arguments[0])
                place.values = NO_RECORDS if place.values else self._place(arguments[1])
            elif kind == "tuple" and ast.unparse(arguments[-1]) != "...":
                place.positions = list(map(self._place, arguments))
            elif kind != "Literal":
                place.items = NO_RECORDS if place.items else self._place(arguments[0])
