"""Inspects and copies state values. A *record* is a msgspec struct, a dataclass, an attrs object, a named tuple or a
pydantic model."""

from __future__ import annotations

import dataclasses
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from operator import is_
from typing import Any, NamedTuple, TypeAlias

import msgspec

from raftkit_core.replicated.encoding import models
from raftkit_core.replicated.encoding.datatypes import encode as encode
from raftkit_core.replicated.encoding.datatypes import type_info

PLAIN = frozenset((bool, int, float, str, bytes, type(None)))
STEP_ITEMS = 256
"""Work on a large call lets other tasks run after this many records or keys."""
ENCODING_ERRORS = (msgspec.MsgspecError, TypeError, ValueError, OverflowError)
POST_INIT = ("__post_init__", "__attrs_post_init__")
"""Names of the methods that run whenever a struct, dataclass or attrs object is decoded."""

NewerFields: TypeAlias = Mapping[type, Mapping[str, Any]]
"""For each struct or dataclass type, the fields that belong to a newer feature level (version) than the cluster runs,
with their defaults. Hashes omit such a field while it has its default, so that old and new nodes agree."""


class EncodedDefaults(dict[type, Mapping[str, Collection[bytes]]]):
    """Takes the place of ``NewerFields`` if commands run on the leader. It has the canonical encodings of all constant
    defaults, so that an added field changes no hash, and hashing calls no ``__eq__`` of the application."""


class RecordType(NamedTuple):
    fields: dict[str, str]
    """Maps the encoded name of each field to its Python name, sorted by encoded name."""
    tag_field: str | None
    tag: str | int | None
    has_post_init: bool
    caches: frozenset[str]
    """Names of the record type's cached properties."""
    defaults: dict[str, Any]
    """The default of each field whose default is an empty collection, a scalar or an enum member. Hashes omit these
    fields while they have their default."""
    is_model: bool


def _record_type(kind: Any) -> RecordType | None:
    """Describe the fields of the class ``kind``; return None if it is not a record."""
    tag_field = tag = None
    if issubclass(kind, msgspec.Struct):
        fields = dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
        tag_field, tag = kind.__struct_config__.tag_field, kind.__struct_config__.tag
    elif hasattr(kind, "__dataclass_fields__"):
        fields = {each.name: each.name for each in dataclasses.fields(kind)}
    elif hasattr(kind, "__attrs_attrs__"):
        fields = {each.name: each.name for each in kind.__attrs_attrs__}
    elif issubclass(kind, tuple) and hasattr(kind, "_fields"):
        fields = {name: name for name in kind._fields}
    elif models.is_model(kind):
        fields = {name: name for name in kind.model_fields}
    else:
        return None
    caches = (name for base in kind.__mro__ for name, each in vars(base).items() if isinstance(each, cached_property))
    is_model = models.is_model(kind)
    has_post_init = models.has_validators(kind) if is_model else any(hasattr(kind, name) for name in POST_INIT)
    defaults = _simple_defaults(kind)
    return RecordType(
        dict(sorted(fields.items())), tag_field, tag, has_post_init, frozenset(caches), defaults, is_model
    )


def _simple_defaults(kind: Any) -> dict[str, Any]:
    defaults = {}
    with suppress(TypeError, NameError):  # msgspec may not understand the annotations of an undeclared type
        for field in getattr(type_info(kind), "fields", ()):
            defaults[field.name] = (
                field.default_factory() if field.default_factory in (list, dict, set) else field.default
            )
    return {name: default for name, default in defaults.items() if is_simple_default(default)}


def is_simple_default(value: Any) -> bool:
    """Whether ``value`` is an empty collection, a plain value (number, text, bytes or None) or an enum member.

    Hashes omit a field or attribute while it equals such a default, so adding one to a class changes no hash. This is
    safe because a release cannot change such a default unnoticed: a collection default that stops being empty is
    hashed, and plain and enum defaults are part of the schema that nodes compare.
    """
    is_empty = isinstance(value, list | dict | set | frozenset | tuple | deque) and not value
    return is_empty or type(value) in PLAIN or isinstance(value, Enum)


def is_scalar(value: Any) -> bool:
    """Whether ``value`` is a number, text, a duration, an enum member or None. Descriptions of levels show such a
    default, so all nodes of a cluster have the same."""
    return type(value) in PLAIN or isinstance(value, Enum | Decimal | timedelta)


record_type: Callable[[Any], RecordType | None] = lru_cache(4096)(_record_type)


def attributes_of(value: Any, record: RecordType) -> dict[str, Any]:
    """Return the fields of a record and any other instance attributes, by name. Cached properties are left out."""
    found = {name: getattr(value, name, msgspec.UNSET) for name in record.fields.values()}
    own = getattr(value, "__dict__", None)
    if own and not own.keys() <= found.keys():
        found |= {name: each for name, each in own.items() if name not in record.caches and name != "__orig_class__"}
    if record.is_model:
        found |= {name: getattr(value, name) for name in models.HIDDEN_ATTRIBUTES}
    return found


def are_plain(values: Collection[Any]) -> bool:
    return PLAIN.issuperset(map(type, values))


def canonical(value: Any, newer: NewerFields) -> Any:
    """``value`` as data whose encoding is the same on every node: sets, dicts and fields are sorted.

    Nodes of different releases compare hashes of the result, so any change to this function must be tied to a new
    feature level (version) of raftkit's built-in system machine. Otherwise equal states would seem to differ.
    """
    kind = type(value)
    if kind in PLAIN:
        return value
    if (record := record_type(kind)) is not None:
        is_encoded = isinstance(newer, EncodedDefaults)
        defaults = (
            newer[kind] if is_encoded else {**record.defaults, **newer[kind]} if kind in newer else record.defaults
        )
        found: list[Any] = [record.tag]
        for encoded, name in record.fields.items():
            each = getattr(value, name, msgspec.UNSET)
            if each is msgspec.UNSET or (name in defaults and not is_encoded and each == defaults[name]):
                continue
            data = each if type(each) in PLAIN else canonical(each, newer)
            if not (is_encoded and name in defaults and encode(data) in defaults[name]):
                found += encoded, data
        if record.is_model and value.model_extra:
            found.append(canonical(value.model_extra, newer))
        return found
    if isinstance(value, list | tuple):
        return value if are_plain(value) else [canonical(each, newer) for each in value]
    if isinstance(value, set | frozenset | Mapping):
        items = value.items() if isinstance(value, Mapping) else value
        return sorted([encode(canonical(each, newer)) for each in items])
    if isinstance(value, deque):
        return [value.maxlen, *(canonical(each, newer) for each in value)]
    return canonical(value.data, newer) if kind is models.Unread else value


def comparable(value: Any) -> bytes | None:
    """Return a canonical encoding of ``value`` for comparisons; None if it cannot be encoded."""
    try:
        return encode(canonical(value, {}))
    except ENCODING_ERRORS:
        return None


class Tracked:
    """Base class of the containers that record their own changes."""

    __slots__ = ()


def objects_in(value: Any, seen: dict[int, Any]) -> Iterator[Any]:
    """Yield ``value`` and all objects nested in it, and add them to ``seen``. Numbers, text, bytes, None and objects
    already in ``seen`` are skipped. A container that tracks its own changes is yielded, but its content is not."""
    stack = [value]
    while stack:
        value = stack.pop()
        if type(value) in PLAIN or id(value) in seen:
            continue
        seen[id(value)] = value
        yield value
        inner: Collection[Any] = ()
        if isinstance(value, Tracked):
            continue
        if isinstance(value, dict):
            inner = value.values()
        elif isinstance(value, list | tuple | deque):
            inner = value
        elif (record := record_type(type(value))) is not None:
            inner = attributes_of(value, record).values()
            if record.is_model:
                stack.append(value.model_fields_set)
        if not are_plain(inner):
            stack += inner


def align(value: Any) -> None:
    """If ``value`` is an ``OrderedDict``, make msgspec encode it in its order. msgspec reads the underlying dict, which
    ``move_to_end`` does not reorder."""
    if isinstance(value, OrderedDict) and (keys := list(value)) != list(dict.keys(value)):
        for key in keys:
            value[key] = value.pop(key)


class Backup:
    """Saves the content of objects and restores it in place, so that references to them stay valid."""

    def __init__(self) -> None:
        self._seen: dict[int, Any] = {}
        self._saved: list[tuple[Any, Any]] = []

    def add(self, value: Any) -> None:
        """Save ``value`` and all objects in it, unless they are saved already."""
        for each in objects_in(value, self._seen):
            if (content := _content(each)) is not None:
                self._saved.append((each, content))

    def size(self) -> int:
        """The number of saved items and fields."""
        return sum(len(content) for _, content in self._saved)

    def restore(self) -> bool:
        """Put the saved content back. Returns whether anything had changed."""
        changed = [(value, content) for value, content in self._saved if not _is_same(_content(value), content)]
        for value, content in changed:
            _refill(value, content)
        return bool(changed)


def _content(value: Any) -> Any:
    """Return a shallow copy of the mutable content of ``value``; None if ``value`` is immutable or is a container that
    tracks its own changes."""
    if isinstance(value, Tracked | tuple):
        return None
    if isinstance(value, dict):
        return dict(value.items())
    if isinstance(value, list | set | deque | bytearray):
        return list(value)
    record = record_type(type(value))
    return None if record is None else attributes_of(value, record)


def _is_same(now: Any, before: Any) -> bool:
    if len(now) != len(before) or not all(map(is_, now, before)):
        return False
    return isinstance(now, list) or all(map(is_, now.values(), before.values()))


def _refill(value: Any, content: Any) -> None:
    if isinstance(value, dict | set):
        value.clear()
        value.update(content)
    elif isinstance(value, list | deque | bytearray):
        value.clear()
        value.extend(content)
    else:
        getattr(value, "__dict__", {}).clear()
        for name, each in content.items():
            set_attribute(value, name, each)


def set_attribute(record: Any, name: str, value: Any) -> None:
    """Set an attribute of a record, even if the record is frozen."""
    if not isinstance(record, msgspec.Struct):
        object.__setattr__(record, name, value)
    elif name in record.__struct_fields__:
        msgspec.structs.force_setattr(record, name, value)
    else:
        vars(record)[name] = value
