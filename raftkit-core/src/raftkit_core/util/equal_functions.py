"""Compares functions by what they are made of. Python compares them by identity, so two evaluations of one ``lambda``
always differ."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from types import CellType, FunctionType

DEPTH_MAX = 3
"""A function may refer to itself."""


def parts_of(value: object, attributes: Mapping[str, object], depth: int = DEPTH_MAX) -> object:
    """Return a function's code with the present values of its variables, and of those ``attributes`` of its argument
    that it names. Any other value is returned as it is."""
    if depth and isinstance(value, partial):
        return partial, *(parts_of(each, attributes, depth - 1) for each in (value.func, *value.args)), value.keywords
    if depth and isinstance(value, FunctionType):
        variables = [*(value.__defaults__ or ()), *map(_content_of, value.__closure__ or ())]
        named = [(value.__globals__.get(name), attributes.get(name)) for name in value.__code__.co_names]
        return (
            value.__code__,
            value.__kwdefaults__,
            named,
            [parts_of(each, attributes, depth - 1) for each in variables],
        )
    return value


def are_equal(parts: object, others: object) -> bool:
    with suppress(Exception):  # an array, for example, refuses to be compared
        return bool(parts == others)
    return False


def _content_of(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has no value yet
        return None
