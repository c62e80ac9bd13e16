"""Finds the types that a state has at each of its paths, to tell whether a snapshot gives them back."""

import dataclasses
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, islice, repeat
from typing import Any, TypeAlias

import msgspec

PLAIN_TYPES = frozenset((str, bytes, int, float, bool, type(None)))
"""Immutable types that MessagePack gives back as they were."""
SAMPLE_VALUES = 1000
PATHS_MAX = 2000
"""A shape looks at this many values of this many paths, so that it takes milliseconds for a state of any size."""
NAMED_KEYS_MAX = 32
"""If the state is a dict with at most this many keys, they count as fields. All other keys are data, which messages do
not quote."""

Shape: TypeAlias = dict[str, set[type]]
"""The types at each path, such as ``$.rooms[...]``. Parents come first."""

_KEY = "a key of "
_ITERABLE_TYPES = (list, tuple, set, frozenset)


def field_names(kind: type) -> tuple[str, ...]:
    """Return the fields of a struct, a dataclass or an attrs class; nothing for another type."""
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(field.name for field in kind.__attrs_attrs__)
    return getattr(kind, "__struct_fields__", ())


def shape_of(state: Any) -> Shape:
    shape: Shape = {}
    for path, kind, _ in _columns(state, SAMPLE_VALUES):
        shape.setdefault(path, set()).add(kind)
    return shape


def changed_type(before: Shape, after: Shape) -> str | None:
    """Describe the first place whose types differ, as in ``set at $.rooms[...] comes back as list``."""
    for path, kinds in before.items():
        if path in after and (lost := kinds - after[path]):
            return f"{_names(lost)} at {path} comes back as {_names(after[path] - kinds or after[path])}"
    return None


def record_used_as_key(shape: Shape) -> str | None:
    """Name the first key of a dict that is a record. Without its type it comes back as a dict, which is not a key."""
    for path, kinds in shape.items():
        if path.startswith(_KEY) and (records := set(filter(field_names, kinds))):
            return f"{_names(records)} as {path}"
    return None


def unstorable_value(state: Any) -> str | None:
    """Name the first value that MessagePack cannot hold, as in ``deque at $.queue``. A sample is searched first."""
    for path, kind, values in chain(_columns(state, SAMPLE_VALUES), _columns(state, 1000 * SAMPLE_VALUES)):
        if not field_names(kind) and not issubclass(kind, (dict, *_ITERABLE_TYPES)):
            try:
                msgspec.msgpack.encode(values)
            except TypeError, ValueError, OverflowError:
                return f"{kind.__name__} at {path}"
    return None


def _columns(state: Any, limit: int) -> Iterator[tuple[str, type, list[Any]]]:
    """Yield each path in ``state``, each type there, and the values of that type among the first ``limit`` there."""
    columns: list[tuple[str, list[Iterable[Any]]]] = [("$", [(state,)])]
    for path, sources in islice(columns, PATHS_MAX):
        values = list(islice(chain.from_iterable(sources), limit))
        inner: dict[str, list[Iterable[Any]]] = defaultdict(list)
        for kind in dict.fromkeys(map(type, values)):
            alike: list[Any] = [value for value in values if type(value) is kind]
            yield path, kind, alike
            if path == "$" and _has_named_keys(state):
                inner.update((f"$.{name}", [(value,)]) for name, value in state.items())
            elif issubclass(kind, dict):
                inner[f"{_KEY}{path}"] += alike
                inner[f"{path}[...]"] += map(dict.values, alike)
            elif issubclass(kind, _ITERABLE_TYPES):
                inner[f"{path}[...]"] += alike
            else:
                for name in field_names(kind):
                    inner[f"{path}.{name}"].append(map(getattr, alike, repeat(name), repeat(None)))
        columns += inner.items()


def _has_named_keys(state: Any) -> bool:
    is_small = isinstance(state, dict) and len(state) <= NAMED_KEYS_MAX
    return is_small and all(type(key) is str and key.isidentifier() for key in state)


def _names(kinds: set[type]) -> str:
    return " or ".join(sorted(kind.__name__ for kind in kinds))
