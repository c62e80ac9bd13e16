"""Finds out at the import how many items the values of an index have, and which of them may be None.

If in doubt, it says too many, and None. So it never turns a right look-up into an error.
"""

from collections.abc import Iterable, Iterator
from dis import Instruction
from enum import EnumType
from itertools import pairwise
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from msgspec import inspect

from raftkit_core.replicated.encoding.datatypes import SCALARS, members_of, types_in
from raftkit_core.replicated.indexing.formulas import Formula, fields_of, instructions_of
from raftkit_core.replicated.indexing.ordering import items_in
from raftkit_core.replicated.indexing.probe import StandIn, result_of

_MAY_BE_TUPLES = (inspect.TupleType, inspect.VarTupleType, inspect.NamedTupleType, inspect.AnyType)
_MAKE_TUPLES = {"tuple", "partition", "rpartition", "items"}


class Items(NamedTuple):
    most: int | None
    """None if there is no known limit."""
    optional: tuple[bool, ...]
    """Whether each item may be None. The last stands for all further ones."""

    def may_be_none(self, position: int) -> bool:
        return self.optional[min(position, len(self.optional) - 1)]


class _Unknown(Exception):
    pass


def items_of(key_type: Any, record_type: Any, by: Formula | None, each: Formula | None) -> Items:
    formula = by or each
    try:
        if formula is None:
            optional = tuple(_of_type(key_type))
        else:
            optional = tuple(_of_result(formula, record_type, is_several=by is None))
        return Items(len(optional), optional or (False,))
    except _Unknown:
        return Items(None, (True,)) if formula is None else _by_instructions(formula, record_type)


# --- exactly, for a formula that only picks fields --------------------------------------------------------------------


def _of_result(formula: Formula, record_type: Any, *, is_several: bool) -> list[bool]:
    # The stand-in would take only one branch, and its collections have one item.
    if any("_IF" in it.opname or _collects(it) for it in instructions_of(formula.__code__)):
        raise _Unknown
    result = result_of(formula, record_type)
    if not is_several:
        return _of_value(result)
    if isinstance(result, StandIn) and not isinstance(result._raftkit_type, inspect.CollectionType):
        raise _Unknown
    if not isinstance(result, StandIn | list | tuple | set):
        raise _Unknown
    return _merged(map(_of_value, result))


def _collects(instruction: Instruction) -> bool:
    """Whether it may make a tuple of a collection."""
    return instruction.argval in ("tuple", "sum") or "TO_TUPLE" in f"{instruction.opname} {instruction.argrepr}"


def _of_value(value: Any) -> list[bool]:
    if isinstance(value, StandIn):
        return _of_type(value._raftkit_declared)
    if type(value) is tuple and len(value) > 0:
        return [item for each in value for item in _of_value(each)]
    raise _Unknown


def _of_type(info: Any) -> list[bool]:
    return _merged(map(_of_member, members_of(info)))


def _of_member(info: Any) -> list[bool]:
    if isinstance(info, inspect.TupleType | inspect.NamedTupleType):
        parts = info.item_types if isinstance(info, inspect.TupleType) else fields_of(info).values()
        return [item for each in parts for item in _of_type(each)]
    if type(info) not in (*SCALARS, inspect.EnumType, inspect.LiteralType):  # a stored enum has texts or numbers
        raise _Unknown
    return [_has_none(info)]


def _has_none(info: Any) -> bool:
    is_literal = isinstance(info, inspect.LiteralType)
    return None in info.values if is_literal else isinstance(info, inspect.NoneType | inspect.AnyType)


def _merged(choices: Iterable[list[bool]]) -> list[bool]:
    """A shorter choice shifts the items behind it, so their places are unknown."""
    found = list(choices)
    if len({len(each) for each in found}) != 1:
        raise _Unknown
    return [any(column) for column in zip(*found, strict=True)]


# --- an upper bound, for any other ------------------------------------------------------------------------------------


def _by_instructions(formula: Formula, record_type: Any) -> Items:
    """Count the items of the tuples that the formula writes out, unless it can get a tuple in another way."""
    assert isinstance(formula, FunctionType), "formula() has made it"
    instructions = list(instructions_of(formula.__code__))
    # Python 3.15 has a table of common constants, and gives their number as the value.
    constants = [None if each.argrepr == "None" else each.argval for each in instructions if "CONST" in each.opname]
    constants += [*formula.__globals__.values(), *(cell.cell_contents for cell in formula.__closure__ or ())]
    names = {each.argval for each in instructions if isinstance(each.argval, str)}
    types = list(_types_read(record_type, names))
    enums: list[Any] = [each for each in constants if isinstance(each, EnumType)]
    constants += [member for kind in enums for member in kind]
    constants += [each for group in constants if isinstance(group, frozenset) for each in group]
    values = [getattr(each, "_value_", each) for each in constants]
    is_optional = (
        "get" in names or any(item is None for each in values for item in items_in(each)) or any(map(_has_none, types))
    )
    if (
        not names.isdisjoint(_MAKE_TUPLES)
        or any(isinstance(each, _MAY_BE_TUPLES) for each in types)
        or any(isinstance(each, tuple) for each in values)
        or any("TO_TUPLE" in f"{each.opname} {each.argrepr}" for each in instructions)
    ):
        return Items(None, (is_optional,))
    # Python 3.15 repeats the end of a formula in each branch, so a place in the source counts once.
    sizes = {
        each.positions if each.positions and each.positions.col_offset else number: each.argval
        for number, (each, following) in enumerate(pairwise(instructions))
        if each.opname == "BUILD_TUPLE" and not isinstance(following.argval, CodeType)  # that one is a closure
    }
    return Items(max(sum(sizes.values()), 1), (is_optional,))


def _types_read(record_type: Any, names: set[str]) -> Iterator[Any]:
    """The types that a formula with these attributes may get values of. It may return a record that is a tuple."""
    pending = [record_type]
    pending += [kind for info in types_in(record_type) for name, kind in fields_of(info).items() if name in names]
    for declared in pending:
        for info in members_of(declared):
            is_record = fields_of(info) and not isinstance(info, inspect.NamedTupleType)
            yield from () if is_record else types_in(info)
