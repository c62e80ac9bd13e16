"""The initial values and defaults of a class. Each process computes them at its import, so equal source may give
different ones, as with ``datetime.now()``."""

import copy
from contextlib import suppress
from functools import cache
from typing import Any
from zlib import crc32

from msgspec import Raw

from raftkit_core.replicated.attributes import Attribute
from raftkit_core.replicated.editing.layouts import Layout, RecordLayout, layout_of, record_layout, stored_default
from raftkit_core.replicated.editing.stored_types import stored_types_of
from raftkit_core.replicated.encoding import stored_form
from raftkit_core.replicated.encoding.annotations import class_of
from raftkit_core.replicated.encoding.datatypes import ModelType, decode, type_info, types_in
from raftkit_core.replicated.encoding.readers import KeptField, Reader, constant_defaults, has_kept_fields
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.encoding.values import ATOMS, ENCODING_ERRORS, NewerFields, canonical, encode, is_scalar
from raftkit_core.replicated.schema import Schema


@cache
def checksums_of(schema: Schema) -> dict[str, int]:
    """Return a checksum of each initial value by its attribute's name, and of each default by ``Record.field``."""
    values = [(name, each.initial) for name, each in schema.attributes.items()]
    infos = (info for each in schema.attributes.values() for info in types_in(type_info(each.type)))
    for kind, info in {class_of(each.cls): each for each in infos if hasattr(each, "fields")}.items():
        values += [(f"{kind.__name__}.{name}", value) for name, value in constant_defaults(info).items()]
    defaults = {} if schema.leader_runs_from is None else stored_types_of(schema).defaults
    found: dict[str, int] = {}
    for name, value in values:
        with suppress(*ENCODING_ERRORS):  # two records may have one name, so the checksums are added
            found[name] = found.get(name, 0) + crc32(_comparable(value, defaults))
    return found


def _comparable(value: Any, defaults: NewerFields) -> bytes:
    keys = [*value] if isinstance(value, dict) else []  # their order is a part of the state
    return encode(canonical([value, keys], defaults))


def with_earlier_values(schema: Schema, earlier: Layout) -> Schema:
    """Return ``schema`` with those values of an ``earlier`` run of its source on which the log depends: the defaults,
    and the initial values that are not scalars."""
    own = layout_of(schema)
    kept = copy.copy(schema)
    if earlier.records == own.records and earlier.firsts == own.firsts:
        return schema
    kept.attributes = {name: Attribute(name, each.type, each.initial) for name, each in schema.attributes.items()}
    infos = [info for each in kept.attributes.values() for info in types_in(each.shape.info) if hasattr(info, "fields")]
    infos.sort(key=lambda info: len([*types_in(info)]))  # inner records first, because a default may hold them
    for info, now in zip(infos, [*map(record_layout, infos)], strict=True):
        pairs = [pair for pair in zip(earlier.records, own.records, strict=False) if pair[0].name == now.name]
        if pairs:  # several records may have one name
            _keep_defaults(info, max(pairs, key=lambda pair: pair[1] == now)[0], now)
    for name, attribute in kept.attributes.items():
        first = earlier.firsts.get(name, own.firsts[name])
        if first != own.firsts[name] or has_kept_fields(attribute.shape.info):
            shape = attribute.shape_under(Rules.ON_LEADER)
            with suppress(*ENCODING_ERRORS):  # its type has changed too, which is refused later
                initial = shape.decode(stored_default(first))[0]
                if not (is_scalar(initial) and is_scalar(attribute.initial)):
                    attribute.initial = shape.copy(initial, is_for_query=False)
    return kept


def _keep_defaults(info: Any, before: RecordLayout, now: RecordLayout) -> None:
    """Give the description ``info`` of a record the defaults that it had ``before``."""
    fields = list(info.fields)
    defaults = constant_defaults(info)
    for at, field in enumerate(fields):
        if field.name not in defaults or (encoded := before.defaults.get(field.encode_name)) is None:
            continue
        if encoded != now.defaults.get(field.encode_name) or has_kept_fields(field.type):
            value = _read_default(stored_default(encoded), field.type, type(defaults[field.name]))
            if _comparable(value, {}) != _comparable(defaults[field.name], {}):
                fields[at] = KeptField(field.name, field.encode_name, field.type, required=False, default=value)
                if not isinstance(info, ModelType):
                    stored_form.written_in_full.add(class_of(info.cls))
    info.fields = tuple(fields)


def _read_default(encoded: Raw, info: Any, kind: type) -> Any:
    """A default need not have its declared type ``info``, so first try ``kind``, the class that it has now."""
    with suppress(*ENCODING_ERRORS):
        if kind in ATOMS and encode(value := decode(bytes(encoded), kind)) == bytes(encoded):
            return value
    with suppress(*ENCODING_ERRORS):
        return Reader(info, rules=Rules.ON_LEADER).read(encoded)
    return stored_form.untyped(encoded)
