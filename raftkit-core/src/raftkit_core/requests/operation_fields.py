"""Lists the fields of an operation, so that a node can refuse one of which it would drop a part."""

from collections.abc import Iterator
from typing import Any, get_origin

from msgspec import NODEFAULT, UNSET, inspect


def fields_of(value: Any, kind: inspect.Type, prefix: str = "") -> Iterator[tuple[str, bool]]:
    """Yield the dotted name of each field in ``value``, at any depth, and whether it differs from its default."""
    match kind:
        case inspect.Metadata():
            yield from fields_of(value, kind.type, prefix)
        case inspect.UnionType():
            for each in kind.types:
                yield from fields_of(value, each, prefix)
        case inspect.CollectionType() if isinstance(value, list | tuple | set | frozenset):
            for item in value:
                yield from fields_of(item, kind.item_type, prefix)
        case inspect.TupleType() if isinstance(value, list | tuple):
            for item, each in zip(value, kind.item_types, strict=False):
                yield from fields_of(item, each, prefix)
        case inspect.DictType() if isinstance(value, dict):
            for key, item in value.items():
                yield from fields_of(key, kind.key_type, prefix)
                yield from fields_of(item, kind.value_type, prefix)
        case inspect.TypedDictType() if isinstance(value, dict):
            for field in kind.fields:
                yield from _field(value.get(field.name, UNSET), field, prefix + field.name)
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            if isinstance(value, get_origin(kind.cls) or kind.cls):
                is_array = getattr(kind, "array_like", isinstance(value, tuple))
                for position, field in enumerate(kind.fields):
                    name = position if is_array else field.encode_name
                    yield from _field(getattr(value, field.name, UNSET), field, f"{prefix}{name}")


def _field(value: Any, field: inspect.Field, name: str) -> Iterator[tuple[str, bool]]:
    default = field.default if field.default_factory is NODEFAULT else field.default_factory()
    is_set = value is not UNSET and value != default
    yield name, is_set
    for inner, is_inner_set in fields_of(value, field.type, f"{name}."):
        yield inner, is_set and is_inner_set
