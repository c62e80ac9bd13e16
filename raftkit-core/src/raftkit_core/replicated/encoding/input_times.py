"""Finds the dates and times in JSON from outside, to complete them, or to show how they are written."""

import re
from collections.abc import Callable, Sequence
from functools import cached_property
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
_ABOUT_A_TIME = re.compile(r"\b(datetime|date|time)\b")
"""msgspec and pydantic name the type that they have expected. A field of such a name costs only a search in vain."""


class WrongTime(msgspec.ValidationError):
    """Input with a date or time that cannot be read. The message shows a right one."""


def convert_input(data: Any, annotation: Any, convert: Callable[[Any, Any], Any] = datatypes.convert) -> Any:
    """Return ``convert(data, annotation)``, in which a time may lack its seconds. Times are looked for only after one
    was refused, so other input pays nothing. Raises: msgspec.ValidationError, such as WrongTime."""
    try:
        return convert(data, annotation)
    except msgspec.ValidationError as error:
        if not _ABOUT_A_TIME.search(str(error)) or (root := _root_of(annotation)) is None:
            raise
    examples: dict[str, None] = {}

    def complete(value: Any, place: _Place) -> Any:
        value = with_seconds(value) if type(value) is str else value
        try:
            msgspec.convert(value, place.time_type)
        except msgspec.ValidationError:
            examples[place.example] = None
        return value

    try:
        return convert(root.map_times(complete, data), annotation)
    except msgspec.ValidationError as error:
        if not examples or not _ABOUT_A_TIME.search(str(error)):
            raise
        raise WrongTime(f"{error}; write it like {' or '.join(examples)}") from error


def refuse_unlikely_numbers(data: Any, info: inspect.Type) -> None:
    """Raises: ValueError for a time in ``data`` that the command line would refuse."""

    def check(value: Any, place: _Place) -> Any:
        if not isinstance(time := place.members[0], inspect.DateType):
            refuse_unlikely_number(value, "a value", is_clock=isinstance(time, inspect.TimeType))
        return value

    _Place([info]).map_times(check, data)


def _root_of(annotation: Any) -> _Place | None:
    try:
        return _Place([datatypes.type_info(annotation)])
    except TypeError, NameError:  # only pydantic knows it
        return None


class _Place:
    """The types that a value may have. The items of a collection have the same places, so each is worked out once."""

    def __init__(self, infos: Sequence[inspect.Type]) -> None:
        self.members = [each for info in infos for each in members_of(info) if not isinstance(each, inspect.NoneType)]
        self._has_times = any(contains(each, tuple(_EXAMPLES)) for each in self.members)
        self._is_time = all(type(each) in _EXAMPLES for each in self.members)
        fields = [getattr(each, "fields", ()) for each in self.members]
        positions = max(map(len, [(), *fields, *(getattr(each, "item_types", ()) for each in self.members)]))
        self._named = {*range(positions), *(field.encode_name for each in fields for field in each)}
        self._inner: dict[object, _Place] = {}

    @cached_property
    def time_type(self) -> Any:
        return python_type(self.members[0])

    @cached_property
    def example(self) -> str:
        time = self.members[0]
        return _EXAMPLES[type(time)] + ("+01:00" if getattr(time, "tz", None) else "")

    def map_times(self, change: Callable[[Any, _Place], Any], data: Any) -> Any:
        """Copy ``data`` with ``change(value, place)`` for each value that can only be a date or a time."""
        if not self._has_times or data is None:
            return data
        if self._is_time:
            return change(data, self)
        if isinstance(data, list):
            return [self._at(at).map_times(change, each) for at, each in enumerate(data)]
        if isinstance(data, dict):
            place = self._of_record(data)
            return {place._keys.map_times(change, key): place._at(key).map_times(change, data[key]) for key in data}
        return data

    @cached_property
    def _keys(self) -> _Place:
        return _Place([getattr(each, "key_type", inspect.StrType()) for each in self.members])

    def _at(self, key: object) -> _Place:
        key = key if key in self._named else None
        if key not in self._inner:
            self._inner[key] = _Place(types_at(key, self.members))
        return self._inner[key]

    def _of_record(self, record: dict[Any, Any]) -> _Place:
        """Leave out the members of a union that ``record`` cannot be."""
        if len(self.members) == 1:
            return self
        fitting = tuple(at for at, each in enumerate(self.members) if _may_be(each, record))
        if fitting not in self._inner:
            self._inner[fitting] = _Place([self.members[at] for at in fitting])
        return self._inner[fitting]


def _may_be(member: Any, record: dict[Any, Any]) -> bool:
    tag_field = getattr(member, "tag_field", None)
    has_tag = tag_field not in record or record[tag_field] == member.tag
    return has_tag and all(allows(field, record) for field in getattr(member, "fields", ()))
