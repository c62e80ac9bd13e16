"""The initial values and defaults of a class. Each process computes them at its import, so equal source may give
different ones, as with ``datetime.now()``."""

from __future__ import annotations

import copy
from contextlib import suppress
from functools import cache
from zlib import crc32

from raftkit_core.replicated.editing.layouts import KeptLayout, layout_of, stored_default
from raftkit_core.replicated.editing.stored_types import stored_types_of
from raftkit_core.replicated.encoding.annotations import class_of
from raftkit_core.replicated.encoding.datatypes import types_in
from raftkit_core.replicated.encoding.readers import constant_defaults
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.encoding.values import ENCODING_ERRORS, canonical, encode, is_scalar
from raftkit_core.replicated.schema import Schema


@cache
def checksums_of(schema: Schema) -> dict[str, int]:
    """Return a checksum of each initial value by its attribute's name, and of each default by ``Record.field``."""
    values = [(name, each.initial) for name, each in schema.attributes.items()]
    infos = (info for each in schema.attributes.values() for info in types_in(each.shape.info))
    for kind, info in {class_of(each.cls): each for each in infos if hasattr(each, "fields")}.items():
        values += [(f"{kind.__name__}.{name}", value) for name, value in constant_defaults(info).items()]
    defaults = {} if schema.leader_runs_from is None else stored_types_of(schema).defaults
    found: dict[str, int] = {}
    for name, value in values:
        keys = [*value] if isinstance(value, dict) else []  # their order is a part of the state
        with suppress(*ENCODING_ERRORS):  # two records may have one name, so the checksums are added
            found[name] = found.get(name, 0) + crc32(encode(canonical([value, keys], defaults)))
    return found


def with_earlier_values(schema: Schema, earlier: KeptLayout) -> Schema:
    """Return ``schema`` with those values of an ``earlier`` run of its source on which the log depends: the recorded
    types and the hashes depend on the defaults, and effects build on the initial values that are no scalars."""
    own, kept = layout_of(schema), copy.copy(schema)
    kept.attributes, kept.earlier_defaults = dict(schema.attributes), {}
    for name, attribute in schema.attributes.items():
        if earlier.firsts.get(name, own.firsts[name]) != own.firsts[name] and not is_scalar(attribute.initial):
            shape = attribute.shape_under(Rules.EXACT)
            with suppress(*ENCODING_ERRORS):  # its type has changed too, which is refused later
                initial = shape.decode(stored_default(earlier.firsts[name]))[0]
                kept.attributes[name] = copy.copy(attribute)
                kept.attributes[name].initial = shape.copy(initial, is_for_query=False)
    for before, now in zip(earlier.records, own.records, strict=False):
        for field, default in before.defaults.items():
            if before.name == now.name and now.defaults.get(field, default) != default:
                kept.earlier_defaults[f"{now.name}.{field}"] = bytes(stored_default(default))
    kept.earlier_defaults |= earlier.earlier_defaults
    return kept if kept.earlier_defaults or kept.attributes != schema.attributes else schema
