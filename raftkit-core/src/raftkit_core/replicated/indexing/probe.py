"""Runs a formula on a stand-in for a record, to find at the import that it returns a field that has no order.

The stand-in supports only the reading of fields and their items. A formula that computes more is judged when a record
is written.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NoReturn

from msgspec import inspect

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.encoding.datatypes import SCALARS, ParsedType, members_of
from raftkit_core.replicated.indexing.formulas import Formula, fields_of
from raftkit_core.util.shortage import raise_if_shortage

_SINGLE: Any = (*SCALARS, inspect.EnumType, inspect.LiteralType)
_WITHOUT_SIGN = (inspect.StrType, inspect.DateTimeType, inspect.DateType, inspect.TimeType, inspect.UUIDType)
_NUMBERS = (inspect.IntType, inspect.FloatType, inspect.DecimalType)
_TUPLES = (inspect.TupleType, inspect.VarTupleType, inspect.NamedTupleType)


class StandIn:
    """Stands for any value of one type, other than None."""

    def __init__(self, info: Any) -> None:
        self._raftkit_declared = info
        members = [each for each in members_of(info) if not isinstance(each, inspect.NoneType)]
        self._raftkit_type = members[0] if len(members) == 1 else None

    def __getattr__(self, name: str) -> StandIn:
        if name not in (fields := fields_of(self._raftkit_type)):
            raise AttributeError(name)
        return StandIn(fields[name])

    def __getitem__(self, key: Any) -> StandIn:
        if not isinstance(self._raftkit_type, inspect.TypedDictType) or not isinstance(key, str):
            raise NotImplementedError
        fields = {field.name: field.type for field in self._raftkit_type.fields}
        if key not in fields:
            raise ConfigError(f"uses [{key!r}], which is not a field", hint=f"the fields are {', '.join(fields)}")
        return StandIn(fields[key])

    def __iter__(self) -> Iterator[StandIn]:
        if not isinstance(self._raftkit_type, inspect.CollectionType):
            raise NotImplementedError
        return iter([StandIn(self._raftkit_type.item_type)])

    def __neg__(self) -> StandIn:
        if isinstance(self._raftkit_type, _WITHOUT_SIGN):
            raise ConfigError(
                "negates a value that is not a number", hint="leave out the minus, and read it descending()"
            )
        if isinstance(self._raftkit_type, _NUMBERS):
            return StandIn(self._raftkit_type)
        raise NotImplementedError

    def __bool__(self) -> NoReturn:
        raise NotImplementedError


def check_results(info: Any, by: Formula | None, each: Formula | None, where: Formula | None) -> None:
    """``info`` is the type of the records. Raises: ConfigError, whose message lacks its subject."""
    result_of(where, info)
    _check_order(result_of(by, info))
    several = result_of(each, info)
    if isinstance(several, StandIn) and isinstance(several._raftkit_type, _SINGLE):
        raise ConfigError("has each= on a single value", hint="leave out each=, as in index(users, lambda u: u.name)")
    if isinstance(several, StandIn) and isinstance(several._raftkit_type, inspect.CollectionType):
        _check_order(StandIn(several._raftkit_type.item_type))


def result_of(formula: Formula | None, info: Any) -> Any:
    try:
        return None if formula is None else formula(StandIn(info))
    except ConfigError:
        raise
    except Exception as error:
        raise_if_shortage(error)
        return None


def _check_order(value: Any) -> None:
    for item in value if isinstance(value, tuple) else ():
        _check_order(item)
    info = value._raftkit_type if isinstance(value, StandIn) else None
    if isinstance(info, ParsedType):
        raise ConfigError("sorts by an object that has no order", hint="sort by its text, as in str(page.url)")
    if isinstance(value, list | set | dict) or not (info is None or isinstance(info, (*_SINGLE, *_TUPLES))):
        hint = "return a field or a tuple of fields; for each item of a list, write each=lambda post: post.tags"
        raise ConfigError("sorts by a collection or a record, which has no order", hint=hint)
