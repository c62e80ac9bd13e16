"""Checks one type, default or initial value that a replicated class declares, and says how to correct it."""

import copy
import inspect
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from msgspec.inspect import CustomType, DictType

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.encoding.annotations import NO_RECURSION, class_of
from raftkit_core.replicated.encoding.copying import Shape, is_immutable
from raftkit_core.replicated.encoding.datatypes import (
    ADDED_TYPES,
    PathType,
    contains,
    decode,
    decoder,
    empty_maker,
    encode,
    members_of,
    type_info,
    types_in,
)
from raftkit_core.replicated.encoding.records import is_field, lacks_default, record_type
from raftkit_core.replicated.encoding.round_trip import ENCODING_ERRORS
from raftkit_core.replicated.encoding.values import canonical

_DEFINE_FIRST = "define it above the class; or import it in the module, not below TYPE_CHECKING"


def is_part(kind: Any) -> bool:
    return isinstance(kind, type) and hasattr(kind, "__raftkit_part__")


def initial_value(given: Any, type_: Any, where: str) -> Any:
    """Return the initial value of an attribute. ``given`` is what the class assigns: a value, a ``field(…)``, or
    ``Parameter.empty``. Raises: ConfigError."""
    if is_field(given):
        if callable(given.default_factory):
            first, second = given.default_factory(), given.default_factory()
            with suppress(*ENCODING_ERRORS):  # reported with the attribute's type
                if encode(canonical(first, {})) != encode(canonical(second, {})):
                    raise refused(
                        f"{where} would begin with another value on each node", "set it in a command, from an argument"
                    )
            return first
        given = inspect.Parameter.empty if lacks_default(given) else given.default
    if given is not inspect.Parameter.empty:
        return given
    make = empty_maker(type_info(type_))
    if make is None:
        raise refused(f"{where} has no value to begin with", f"write {where.rpartition('.')[2]}: … = …")
    return initial_value(msgspec.field(default_factory=make), type_, where) if _is_new_record(make) else make()


def _is_new_record(make: Any) -> bool:
    """Whether ``make`` is a record class that only releases after 0.1.13 accept without an initial value."""
    return isinstance(make, type) and (record := record_type(make)) is not None and not record.is_struct


def struct_field(name: str, type_: Any, default: Any, where: str) -> tuple[Any, ...]:
    if default is inspect.Parameter.empty:
        return name, type_
    if is_field(default):
        raise refused(f"{where}: {name} cannot be a field(…)", "write the value itself, such as []: it is copied")
    try:
        decode(encode(default), type_)
    except ENCODING_ERRORS as error:
        raise refused(f"{where}: {name} cannot be {default!r}: {error}", "give it a value of its type") from error
    if not is_immutable(type_info(type(default))):
        return name, type_, msgspec.field(default_factory=partial(copy.deepcopy, default))
    return name, type_, default


def check_type(type_: Any, where: str, *, is_state: bool = False) -> None:
    """Raises: ConfigError if the type cannot be encoded, or not be read back."""
    try:
        info = type_info(type_)
        decoder(type_)
    except (TypeError, NameError, RecursionError) as error:
        hint = _DEFINE_FIRST if isinstance(error, NameError) else _hint_for(str(error))
        if isinstance(error, RecursionError) or "ForwardRef" in str(error):
            hint = f"a type alias must not contain itself; {NO_RECURSION}"
        raise refused(f"{where} cannot be replicated: {error}", hint) from error
    for each in types_in(info):
        if isinstance(each, CustomType):
            raise refused(f"{where} cannot be replicated: msgspec does not know {each.cls.__name__}", _remedy(each.cls))
        if isinstance(each, ADDED_TYPES) and not isinstance(each, PathType) and _has_map_as_key(each):
            raise refused(
                f"{where} cannot be replicated: a {class_of(each.annotation).__name__} has records as keys",
                "use a NamedTuple, or a msgspec.Struct with array_like=True, as the key",
            )
    if not is_state and contains(info, ADDED_TYPES):
        check_defaultdicts(Shape(info), where)


def _has_map_as_key(info: Any) -> bool:
    """Whether a dict in the type has keys that are encoded as maps. msgspec cannot decode those without their type, and
    it decodes the content of the added types that way."""
    keys = (key for each in types_in(info) if isinstance(each, DictType) for key in types_in(each.key_type))
    records = (each for key in keys for each in members_of(key) if hasattr(each, "fields"))
    return any(not getattr(each, "array_like", False) and not issubclass(class_of(each.cls), tuple) for each in records)


def check_defaultdicts(shape: Shape, where: str) -> None:
    if shape.lacks_default():
        raise refused(
            f"{where} has a defaultdict whose values have no empty form",
            "use a dict, or give the attribute itself an initial value, such as defaultdict(lambda: …)",
        )


def _hint_for(reason: str) -> str:
    """Return the hint for a type that msgspec has refused with ``reason``."""
    if any(each in reason for each in ("<member ", "<function ", "<property ", "' object is not subscriptable")):
        return _HIDDEN_TYPE
    if "union" not in reason:
        return _TYPES
    return _UNIONS if "custom type" in reason else _ALIKE_MEMBERS


def _remedy(kind: type) -> str:
    if is_part(kind):
        return f"a part is an attribute by itself, as in name: {kind.__name__}; in a collection, use a dataclass"
    if hasattr(kind, "__raftkit__"):
        return f"derive {kind.__name__} from Part to hold it as an attribute"
    bases = [each.__name__ for each in kind.__mro__[1:] if each in (deque, dict, list, set, str, int, float, bytes)]
    return f"declare {bases[0]} in place of its subclass" if bases else _TYPES


_TYPES = "use int, str, list, dict, deque …, a msgspec.Struct, a dataclass or a model of pydantic 2.12 or newer"
_HIDDEN_TYPE = (
    "a field or method with the name of a type hides that type; name its module, as in datetime.date or builtins.list"
)
_ALIKE_MEMBERS = (
    "the stored value must show which member of the union it is: make each a msgspec.Struct with tag=True, or each a"
    " pydantic model; or use a separate field for each"
)
_UNIONS = (
    "a deque, path or pydantic model can form a union only with None; put it into a field of a tagged struct."
    " Models can form a union with each other, except in a field of a dataclass or struct"
)


def unknown_type(where: str, error: Exception) -> ConfigError:
    hint = _DEFINE_FIRST if isinstance(error, NameError | AttributeError) else "correct that annotation"
    return refused(f"a type of {where} is not known: {error}", hint)


def refused(message: str, hint: str) -> ConfigError:
    return ConfigError(message, hint=hint)
