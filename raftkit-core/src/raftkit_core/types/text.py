"""A subclass of ``str`` is text. Libraries return such values, but msgspec encodes only ``str`` itself, so each is
converted where it enters."""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any

import msgspec


def as_text(value: object) -> str:
    """Return an instance of a subclass of ``str`` as a ``str``. It serves as an ``enc_hook`` of msgspec. Raises:
    TypeError for any other value."""
    if not isinstance(value, str):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    return str.__str__(value.value if isinstance(value, Enum) and isinstance(value.value, str) else value)


def plain[T](value: T) -> T:
    """Return a small argument with all its text as ``str``. Other values stay as they are, for the caller's checks."""
    converted: Any = value
    if isinstance(value, str):
        converted = as_text(value)
    elif isinstance(value, Mapping):
        converted = {plain(key): plain(each) for key, each in value.items()}
    elif type(value) in (list, tuple, set, frozenset):
        converted = type(converted)(map(plain, converted))
    elif isinstance(value, msgspec.Struct):
        converted = msgspec.structs.replace(value, **plain(msgspec.structs.asdict(value)))
    elif isinstance(value, Iterable) and not isinstance(value, bytes | bytearray | memoryview):
        items = list(value)
        if type(value) not in map(type, items):  # a UserString or a Flag consists of its own kind, without end
            converted = plain(items)
    return converted  # type: ignore[no-any-return]
