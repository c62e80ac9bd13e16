"""Gives decoded dataclasses the fields that their data lacked.

msgspec leaves such a default in the class. So ``vars()`` lacks the field, and so does the record's next encoding.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

from msgspec import UNSET, inspect

from raftkit_core.replicated.encoding import stored_form
from raftkit_core.replicated.encoding.datatypes import FieldsType, members_of
from raftkit_core.replicated.encoding.readers import Reader
from raftkit_core.replicated.encoding.records import RecordType, record_of, records_in
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.encoding.values import ATOMS, ENCODING_ERRORS

Fill: TypeAlias = Callable[[Any], None]


def filler_of(info: inspect.Type, *, may_be_stored: bool) -> Fill | None:
    """Return a function that completes the dataclasses in a value of this type, in place; None if none can lack a
    field. If the value ``may_be_stored``, a default that does not fit its type stays in the class."""
    return _Fillers(may_be_stored).of(info)


class _Fillers:
    """Each filler checks the class of its value, which may be another member of a union, or not fit its type."""

    def __init__(self, may_be_stored: bool) -> None:
        self._may_be_stored = may_be_stored
        self._records: dict[int, Fill] = {}

    def of(self, info: inspect.Type) -> Fill | None:
        if not any(each.class_defaults for each in records_in(info)):
            return None
        info, *others = members = members_of(info)
        if others:
            return self._of_any(members)
        if isinstance(info, FieldsType):
            return self._records.get(id(info)) or self._of_record(info, record_of(info))
        if isinstance(info, inspect.DictType | inspect.FrozenDictType):
            return _of_dict(self.of(info.key_type), self.of(info.value_type))
        assert isinstance(info, inspect.TupleType | inspect.CollectionType), "no other type holds records"
        return _of_items(self._of_any(info.item_types if isinstance(info, inspect.TupleType) else [info.item_type]))

    def _of_any(self, infos: Sequence[inspect.Type]) -> Fill:
        fillers = list(filter(None, map(self.of, infos)))

        def fill(value: Any) -> None:
            for each in fillers:
                each(value)

        return fillers[0] if len(fillers) == 1 else fill

    def _of_record(self, info: FieldsType, record: RecordType | None) -> Fill:
        kind = dict if record is None else record.kind  # a TypedDict is a plain dict
        get: Any = dict.get if record is None else getattr
        defaults = {} if record is None else self._defaults(info, record)
        optional = defaults.keys()
        names = [] if record is None else record.names_in_dict
        inner: list[tuple[str, Fill]] = []

        def fill(value: Any) -> None:
            if type(value) is not kind:
                return
            if optional and not optional <= (own := value.__dict__).keys():
                whole = defaults | own
                own.clear()
                own.update({name: whole[name] for name in names if name in whole} | whole)
            for name, fill_field in inner:
                fill_field(get(value, name, None))

        self._records[id(info)] = fill  # first, because a record may refer to itself
        inner.extend((field.name, found) for field in info.fields if (found := self.of(field.type)))
        return fill

    def _defaults(self, info: FieldsType, record: RecordType) -> dict[str, Any]:
        found = {}
        for field in info.fields:
            if field.name not in record.class_defaults or getattr(record.kind, field.name) is UNSET:
                continue
            if not self._may_be_stored:
                found[field.name] = field.default
            with suppress(*ENCODING_ERRORS):
                encoded = stored_form.encode(field.default)
                restored = Reader(field.type, rules=Rules.ON_LEADER).read(encoded)
                if type(restored) in ATOMS and restored == field.default:
                    found[field.name] = restored  # such as 0.0 for 0
                elif stored_form.encode(restored) == encoded or type(restored) is type(field.default):
                    found[field.name] = field.default
        return found


def _of_dict(fill_key: Fill | None, fill_value: Fill | None) -> Fill:
    def fill(value: Any) -> None:
        if isinstance(value, Mapping):
            if fill_key is not None:
                for key in value:
                    fill_key(key)
            if fill_value is not None:
                for each in value.values():
                    fill_value(each)

    return fill


def _of_items(fill_item: Fill) -> Fill:
    def fill(value: Any) -> None:
        if isinstance(value, (list, tuple, set, frozenset, deque)):
            for each in value:
                fill_item(each)

    return fill
