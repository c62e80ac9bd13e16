"""Refuses a snapshot in which keys or set items have become equal, as after an edit of ``__eq__``. Loading merges them
silently, and no layout shows that edit."""

from functools import reduce
from inspect import isfunction
from typing import Any

import msgspec
from msgspec.inspect import DictType, FrozenSetType, SetType

from raftkit_core.errors import LevelMismatch
from raftkit_core.replicated.encoding import json_form
from raftkit_core.replicated.encoding.datatypes import types_in
from raftkit_core.replicated.encoding.readers import EqualKeys, Reader
from raftkit_core.replicated.encoding.records import records_in
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.schema import Schema
from raftkit_core.state_machine.nesting import with_stack_headroom
from raftkit_core.util.loop_thread import start_in_thread
from raftkit_core.util.shortage import suppress_data_errors


def refusal_of_keys(attribute: str, found: EqualKeys) -> LevelMismatch:
    return LevelMismatch(
        f"with this code's __eq__, {attribute} would lose data: {found}; nothing was changed",
        hint="deploy the earlier class, remove one of the keys, and run raftkit snapshot create on each node; if 0.1.23"
        " has served them merged, and you accept that, run that command there",
    )


class StoredKeys:
    """Keeps the parts of a snapshot that have such keys. The check can be slow, so leave it out if a hash shows that
    the state is the stored one."""

    def __init__(self, schema: Schema, rules: Rules) -> None:
        self._rules = rules
        self._types = {name: each.shape.info for name, each in schema.attributes.items() if _at_risk(each.shape.info)}
        self._parts: dict[str, list[bytes | msgspec.Raw]] = {}

    def add(self, name: str, part: bytes | msgspec.Raw) -> None:
        if name in self._types:
            self._parts.setdefault(name, []).append(part)

    async def check(self, loaded: dict[str, Any]) -> None:
        """``loaded`` has the attributes, if they could be loaded. Raises: LevelMismatch."""
        for name, parts in self._parts.items():
            is_flat = _at_risk(info := self._types[name]) == [info]
            if is_flat and len(dict.get(loaded, name, ())) == sum(map(_length, parts)):
                continue
            if (found := await start_in_thread(self._find, info, parts)) is not None:
                raise refusal_of_keys(name, found)

    def _find(self, info: Any, parts: list[bytes | msgspec.Raw]) -> EqualKeys | None:
        with suppress_data_errors():  # any other is for the loader to judge
            whole = json_form.encoded(reduce(json_form.joined, map(json_form.decoded, parts)))
            try:
                with_stack_headroom(Reader(info, is_thorough=True, rules=self._rules).read, whole)
            except EqualKeys as found:
                return found
        return None


def _at_risk(info: Any) -> list[Any]:
    """The dicts and sets in a type whose keys have an ``__eq__`` in Python. Other records compare all their fields."""
    keys: list[tuple[Any, Any]] = [(each, each.key_type) for each in types_in(info) if isinstance(each, DictType)]
    keys += [(each, each.item_type) for each in types_in(info) if isinstance(each, SetType | FrozenSetType)]
    return [each for each, key in keys if any(isfunction(record.kind.__eq__) for record in records_in(key))]


def _length(part: bytes | msgspec.Raw) -> int:
    """The number of items in a MessagePack map or array."""
    head = memoryview(part)
    return head[0] & 15 if head[0] < 0xA0 else int.from_bytes(head[1 : 5 if head[0] & 1 else 3])
