"""Checks that a lambda of an index is a *formula*: it names only fields, constants and a few pure functions.

Every node runs formulas on its committed records, which are bare and are not copied. So a formula must not wait, change
anything, or give another result later. This catches mistakes; it is not a sandbox.

Each Python has other instructions. The check relies only on ``co_names``, on the instructions that load a global, and
on a part of the name of those that load or store a variable.
"""

import builtins
import dis
from collections.abc import Callable, Iterator
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, EnumType
from itertools import pairwise
from types import CellType, CodeType, FunctionType
from typing import Any, TypeAlias

from msgspec import inspect

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.encoding.annotations import class_of
from raftkit_core.replicated.encoding.datatypes import DefaultDictType, members_of, python_type, types_in
from raftkit_core.replicated.encoding.values import ATOMS

Formula: TypeAlias = Callable[[Any], Any]

FUNCTIONS = (
    *(abs, all, any, bool, float, int, isinstance, len, max, min, round, sorted, str, sum, tuple),
    *(Decimal, date, datetime, timedelta),
)
MEMBERS = (
    *("casefold", "lower", "upper", "strip", "lstrip", "rstrip", "split", "rsplit", "partition", "rpartition"),
    *("startswith", "endswith", "removeprefix", "removesuffix", "replace", "join"),
    *("get", "keys", "values", "items"),
    *("date", "year", "month", "day", "hour", "minute", "weekday", "days", "total_seconds"),
    *("name", "value"),
)
"""What a formula may use of text, dicts, dates and enums."""

_KEEP_IN_A_FIELD = "let a command compute the value, and keep it in a field"
_UNDEFINED = object()


def formula(function: Any, info: Any) -> Formula:
    """Return ``function`` with the constants that it names now. ``info`` is the type of its parameter.

    Raises: ConfigError, whose message lacks its subject.
    """
    is_lambda = isinstance(function, FunctionType) and function.__code__.co_name == "<lambda>"
    if not is_lambda or function.__code__.co_argcount != 1 or function.__code__.co_kwonlyargcount:
        raise ConfigError("needs a lambda with one parameter", hint="write it like lambda user: user.email")
    code = function.__code__
    known = vars(builtins) | function.__globals__
    names = {each.argval: known.get(each.argval, _UNDEFINED) for each in instructions_of(code) if _is_global(each)}
    cells = dict(zip(code.co_freevars, map(_content, function.__closure__ or ()), strict=True))
    for name, value in (names | cells).items():
        _check_name(name, value, info, is_global=name in names)
    _check_readable("the records", info, (DefaultDictType,))
    _check_attributes(code, info, [each for each in (names | cells).values() if isinstance(each, EnumType)])
    # Formatting a date imports ``time``, and Python finds ``__import__`` through the caller's globals.
    names["__builtins__"] = builtins
    return FunctionType(code, names, closure=tuple(map(CellType, cells.values())))


def without_imports(function: Formula) -> Formula:
    """Return the formula of release 0.1.17, which raises where it formats a date."""
    assert isinstance(function, FunctionType), "formula() has made it"
    names = {name: value for name, value in function.__globals__.items() if name != "__builtins__"}
    return FunctionType(function.__code__, names, closure=function.__closure__)


def attributes_in(function: Formula) -> set[str]:
    return {each.argval for each in instructions_of(function.__code__) if _is_attribute(each)}


def reads_only_attributes(function: Formula) -> bool:
    """Whether ``function`` surely uses its record for nothing else, as ``str(record)`` does."""
    record = function.__code__.co_varnames[0]
    for each, following in pairwise(instructions_of(function.__code__)):
        names = each.argval if type(each.argval) is tuple else (each.argval,)
        uses_record = ("FAST" in each.opname or "DEREF" in each.opname) and record in names
        if uses_record and (record in names[:-1] or not _is_attribute(following)):
            return False
    return True


def fields_of(info: Any) -> dict[str, Any]:
    """The types of the fields that a value of the type ``info`` has as attributes."""
    fields = () if isinstance(info, inspect.TypedDictType) else getattr(info, "fields", ())
    return {field.name: field.type for field in fields}


# --- instructions -----------------------------------------------------------------------------------------------------


def instructions_of(code: CodeType) -> Iterator[dis.Instruction]:
    yield from (each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from instructions_of(constant)


def _is_global(instruction: dis.Instruction) -> bool:
    return instruction.opname == "LOAD_GLOBAL"


def _is_attribute(instruction: dis.Instruction) -> bool:
    return instruction.opcode in dis.hasname and not _is_global(instruction)


def _variables(instruction: dis.Instruction, verb: str) -> tuple[str, ...]:
    """The variables of an instruction that does ``verb`` to one. It may have two."""
    if f"{verb}_FAST" not in instruction.opname and f"{verb}_DEREF" not in instruction.opname:
        return ()
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)


def _is_rebound(name: str, code: CodeType) -> bool:
    """Whether a comprehension or an inner lambda has a variable with the ``name`` of the parameter."""
    for each in instructions_of(code):
        stored = _variables(each, "STORE")[: each.opname.count("STORE")]
        if name in stored or (isinstance(each.argval, CodeType) and name in each.argval.co_varnames):
            return True
    return False


# --- globals and closures ---------------------------------------------------------------------------------------------


def _content(cell: CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return _UNDEFINED


def _check_name(name: str, value: Any, info: Any, *, is_global: bool) -> None:
    records = [class_of(each.cls) for each in types_in(info) if fields_of(each)]
    if isinstance(value, EnumType) or any(value is each for each in (*FUNCTIONS, *records)):
        return
    if value is _UNDEFINED:
        raise ConfigError(f"uses {name}, which is not defined", hint="define the constant above the class")
    if isinstance(value, date):
        hint = "index the date itself and read it with range(), or write a fixed date into the lambda"
        raise ConfigError(f"uses {name}, a date that may differ from node to node", hint=hint)
    if not _is_immutable(value):
        hint = f"use only fields and immutable constants, or {_KEEP_IN_A_FIELD}"
        raise ConfigError(f"uses {name}, which is not a constant", hint=hint)
    if is_global and not name.isupper():
        hint = f"if it never changes and is the same on all nodes, name it {name.upper()}; otherwise {_KEEP_IN_A_FIELD}"
        raise ConfigError(f"uses the global variable {name}", hint=hint)


def _is_immutable(value: Any) -> bool:
    if type(value) in (tuple, frozenset):
        return all(map(_is_immutable, value))
    return type(value) in ATOMS or isinstance(value, Enum | timezone)


# --- attributes -------------------------------------------------------------------------------------------------------


def _check_attributes(code: CodeType, info: Any, enums: list[EnumType]) -> None:
    """Follow the types along each chain such as ``order.address.city``. Judge other attributes by their names."""
    parameter = code.co_varnames[0]
    record = [] if _is_rebound(parameter, code) else members_of(info)
    owners: list[Any] = []
    for each in instructions_of(code):
        if not _is_attribute(each):
            owners = record if _variables(each, "LOAD")[-1:] == (parameter,) else []
        elif owners:
            owners = _types_of_attribute(each.argval, owners)
        elif not any(each.argval in kind.__members__ for kind in enums):
            _check_by_name(each.argval, info)


def _check_by_name(name: str, info: Any) -> None:
    inner = [each for each in types_in(info) if each is not info and fields_of(each)]
    if any(_has_member(each, name) or name in fields_of(each) for each in inner):
        _types_of_attribute(name, inner)
    elif name in fields_of(info):
        _types_of_attribute(name, [info])
    elif name not in MEMBERS:
        raise _not_allowed(name)


def _types_of_attribute(name: str, owners: list[Any]) -> list[Any]:
    """Return the types that the attribute ``name`` has in the types ``owners``; none if they are unknown."""
    found = []
    for owner in owners:
        if name in (fields := fields_of(owner)):
            # Reading may change a defaultdict, and a validator may give an untyped value another class.
            _check_readable(f".{name}", fields[name], (DefaultDictType, inspect.AnyType))
            found += members_of(fields[name])
        elif fields and _has_member(owner, name):
            message = f"uses .{name}, which is a property or method of {class_of(owner.cls).__name__}, not a field"
            raise ConfigError(message, hint=f"write its expression into the lambda, or {_KEEP_IN_A_FIELD}")
    if found or (name in MEMBERS and any(_has_member(each, name) for each in owners)):
        return found
    for record in filter(fields_of, owners):
        hint = f"its fields are {', '.join(fields_of(record))}"
        raise ConfigError(f"uses .{name}, which is not a field of {class_of(record.cls).__name__}", hint=hint)
    raise _not_allowed(name)


def _has_member(info: Any, name: str) -> bool:
    if isinstance(info, inspect.LiteralType):
        kinds = [*map(type, getattr(info, "members", info.values))]
    else:
        annotation = python_type(info)
        kinds = [class_of(getattr(annotation, "__origin__", annotation))]
    return any(name in vars(base) for kind in kinds for base in getattr(kind, "__mro__", ()))


def _not_allowed(name: str) -> ConfigError:
    is_format = name in ("strftime", "isoformat", "format")
    hint = 'write an f-string, as in f"{order.made:%Y-%m}"' if is_format else _KEEP_IN_A_FIELD
    return ConfigError(f"uses .{name}, which is not a field or function that an index can use", hint=hint)


def _check_readable(what: str, info: Any, unfit: tuple[type, ...]) -> None:
    """Refuse the ``unfit`` types that a formula could reach from ``info`` without naming another attribute."""
    pending = [info]
    seen = set[int]()
    while pending:
        for each in members_of(pending.pop()):
            if isinstance(each, unfit):
                kind = "Any" if isinstance(each, inspect.AnyType) else "defaultdict"
                hint = f"declare an exact type, and dict for defaultdict; or {_KEEP_IN_A_FIELD}"
                raise ConfigError(f"uses {what}, whose type has {kind} in it", hint=hint)
            if id(each) not in seen:
                seen.add(id(each))
                pending += _items_of(each)


def _items_of(info: Any) -> list[Any]:
    if isinstance(info, inspect.TypedDictType | inspect.NamedTupleType):
        return [field.type for field in info.fields]
    found = [getattr(info, name) for name in ("item_type", "key_type", "value_type") if hasattr(info, name)]
    return [*found, *getattr(info, "item_types", ())]
