"""Finds the dates and times in JSON from outside, to complete them, or to show how they are written."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import inspect

from raftkit_core.replicated.encoding import datatypes
from raftkit_core.replicated.encoding.datatypes import allows, contains, members_of, python_type, types_at
from raftkit_core.types.typed_times import refuse_unlikely_number, with_seconds

_EXAMPLES: dict[type, str] = {
    inspect.DateTimeType: "2030-01-02T09:30:00",
    inspect.DateType: "2030-01-02",
    inspect.TimeType: "09:30:00",
}


class WrongTime(msgspec.ValidationError):
    """Input with a date or time that cannot be read. The message shows a right one."""


def convert_input(data: Any, annotation: Any, convert: Callable[[Any, Any], Any] = datatypes.convert) -> Any:
    """Return ``convert(data, annotation)``, in which a time may lack its seconds. Times are looked for only after a
    refusal, so other input pays nothing. Raises: msgspec.ValidationError, such as WrongTime."""
    try:
        return convert(data, annotation)
    except msgspec.ValidationError:
        if (info := _with_times(annotation)) is None:
            raise
    examples: dict[str, None] = {}

    def complete(value: Any, time: Any) -> Any:
        value = with_seconds(value) if type(value) is str else value
        try:
            msgspec.convert(value, python_type(time))
        except msgspec.ValidationError:
            examples[_EXAMPLES[type(time)] + ("+01:00" if getattr(time, "tz", None) else "")] = None
        return value

    try:
        return convert(_map_times(complete, data, [info]), annotation)
    except msgspec.ValidationError as error:
        if not examples:
            raise
        raise WrongTime(f"{error}; write it like {' or '.join(examples)}") from error


def refuse_unlikely_numbers(data: Any, info: inspect.Type) -> None:
    """Raises: ValueError for a time in ``data`` that the command line would refuse."""

    def check(value: Any, time: Any) -> Any:
        if not isinstance(time, inspect.DateType):
            refuse_unlikely_number(value, "a value", is_clock=isinstance(time, inspect.TimeType))
        return value

    if contains(info, tuple(_EXAMPLES)):
        _map_times(check, data, [info])


@datatypes.cached
def _with_times(annotation: Any) -> Any:
    """Describe a type if it has a date or a time in it."""
    with suppress(TypeError, NameError):  # only pydantic knows it
        if contains(info := datatypes.type_info(annotation), tuple(_EXAMPLES)):
            return info
    return None


def _map_times(change: Callable[[Any, Any], Any], data: Any, infos: Sequence[inspect.Type]) -> Any:
    """Copy ``data`` with ``change(value, type)`` for each value that can only be a date or a time, whichever of the
    types ``infos`` it has."""
    members = [each for info in infos for each in members_of(info) if not isinstance(each, inspect.NoneType)]
    if not members or data is None:
        return data
    if isinstance(data, list):
        return [_map_times(change, each, types_at(at, members)) for at, each in enumerate(data)]
    if isinstance(data, dict):
        members = [each for each in members if _may_be(each, data)]
        keys = [getattr(each, "key_type", inspect.StrType()) for each in members]
        return {_map_times(change, key, keys): _map_times(change, data[key], types_at(key, members)) for key in data}
    return change(data, members[0]) if all(type(each) in _EXAMPLES for each in members) else data


def _may_be(member: Any, record: dict[Any, Any]) -> bool:
    tag_field = getattr(member, "tag_field", None)
    has_tag = tag_field not in record or record[tag_field] == member.tag
    return has_tag and all(allows(field, record) for field in getattr(member, "fields", ()))
