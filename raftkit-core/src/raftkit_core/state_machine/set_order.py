"""Gives the sets in a command an order that is the same in every process.

A session recognises a retry by its bytes, and each node that receives the retry encodes the command again. The order of
a set of strings differs between processes.
"""

import copy
from typing import Any

import msgspec

from raftkit_core.state_machine.shapes import PLAIN_TYPES, field_names


def with_sorted_sets(value: Any) -> Any:
    """Return ``value`` with a sorted tuple in place of each set. A part without sets is returned as it is."""
    if isinstance(value, set | frozenset):
        return tuple(sorted(map(with_sorted_sets, value), key=msgspec.msgpack.encode)) if value else value
    if isinstance(value, dict):
        keys, values = _changed(value), _changed(value.values())
        return dict(zip(keys or value, values or value.values(), strict=True)) if keys or values else value
    if isinstance(value, list | tuple):
        return _changed(value) or value
    names = [name for name in field_names(type(value)) if hasattr(value, name)]
    if fields := _changed([getattr(value, name) for name in names]):
        value = copy.copy(value)
        assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
        for name, field in zip(names, fields, strict=True):
            assign(value, name, field)
    return value


def _changed(items: Any) -> tuple[Any, ...] | None:
    """Return ``items`` with their sets sorted; None if they have none."""
    if PLAIN_TYPES.issuperset(map(type, items)):
        return None
    found = tuple(map(with_sorted_sets, items))
    return found if any(new is not old for new, old in zip(found, items, strict=True)) else None
