"""Copies a command's result, which may be a part of the state that the next command changes."""

from collections import OrderedDict, defaultdict, deque
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import fields, is_dataclass
from typing import Any

import msgspec

from raftkit_core.state_machine.interface import Codec
from raftkit_core.state_machine.shapes import PLAIN_TYPES


def local_copy(result: Any) -> Any:
    """Return a copy with the same types; or ``result`` itself if it cannot be copied, like a ``memoryview``."""
    for copy_of in (_copy_of, deepcopy):  # only the second copes with a cycle
        with suppress(Exception):
            return copy_of(result)
    return result


def _copy_of(value: Any) -> Any:
    """As ``deepcopy``, which runs the ``__post_init__`` of a struct again, and so may change its fields."""
    kind = type(value)
    if kind in PLAIN_TYPES:
        return value
    if kind is list or kind is tuple:
        return kind(value if PLAIN_TYPES.issuperset(map(type, value)) else map(_copy_of, value))
    if kind is dict:
        return {key: _copy_of(each) for key, each in value.items()}
    if kind is set or kind is frozenset:
        return kind(map(_copy_of, value))
    if kind is deque:
        return deque(map(_copy_of, value), value.maxlen)
    if isinstance(value, tuple) and hasattr(kind, "_make"):  # a named tuple
        return kind._make(map(_copy_of, value))
    if kind is defaultdict or kind is OrderedDict:
        mapping = copy(value)
        mapping.update(_copy_of(dict(value)))
        return mapping
    if isinstance(value, msgspec.Struct):
        made = copy(value)
        for name in value.__struct_fields__:
            msgspec.structs.force_setattr(made, name, _copy_of(getattr(value, name)))
        if value.__struct_config__.dict:
            vars(made).update(vars(value))
        return made
    if is_dataclass(kind):
        made = copy(value)
        for field in fields(kind):
            object.__setattr__(made, field.name, _copy_of(getattr(value, field.name)))
        return made
    return deepcopy(value)


def remote_copy(result: Any, codec: Codec) -> Any:
    """Return what another process cannot tell from ``result``. The codec is the fastest way to copy it, but may
    lose something, such as a time zone."""
    with suppress(Exception):
        decoded = codec.decode_result(codec.encode_result(result))
        if msgspec.json.encode(decoded) == msgspec.json.encode(result):
            return decoded
    return local_copy(result)
