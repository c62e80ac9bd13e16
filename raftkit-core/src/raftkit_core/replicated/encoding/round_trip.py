"""Detects data that is lost when a value is encoded and decoded. A conversion, such as int to float, is not a loss."""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from raftkit_core.replicated.encoding import models, stored_form
from raftkit_core.replicated.encoding.datatypes import decode, is_array, type_info
from raftkit_core.replicated.encoding.readers import Reading, constant_defaults
from raftkit_core.replicated.encoding.records import RecordType, record_type
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.encoding.stored_form import MARK, Mark
from raftkit_core.replicated.encoding.values import (
    ATOMS,
    CALL_STEP_ITEMS,
    PLAIN,
    Tracked,
    are_plain,
    children,
    comparable,
    encode,
    keys_in,
    objects_in,
)
from raftkit_core.replicated.encoding.values import ENCODING_ERRORS as ENCODING_ERRORS


class Losses(Reading):
    """Detects data that a command wrote and that would not survive a snapshot and restore.

    The ``__post_init__`` of a record (a struct, dataclass or attrs object) runs at each decoding and may recompute a
    field. That is a loss only if the command has written the field. To tell the two cases apart, this class remembers
    the field values that such records had when they were created.

    From ``Rules.EXACT`` on, this object is also the ``Reading`` of the command's changes: a record is validated only if
    it differs from all that the command was given.
    """

    is_stored = False

    def __init__(self, rules: Rules = Rules.TRANSACTIONAL) -> None:
        self._rules = rules
        self._later: list[Callable[[], Any]] = []
        self._loans: list[tuple[list[Any], Any]] = []
        """The objects in each value of :meth:`remember_loan`, and its committed original."""
        self._given: set[tuple[Any, ...]] = set()
        """The class and the field values of each remembered record, and the class, name and value of each field."""
        self._made: dict[int, tuple[Any, dict[str, bytes | None]]] = {}
        self.keeps_fields = rules is Rules.ON_LEADER
        self._originals: dict[int, bytes] = {}
        """The stored form that each record of ``_made`` had, if this object ``keeps_fields``."""
        self._value: Any = None
        self._before: Any = None
        self._originals_in_value: dict[tuple[type, bytes], bytes] | None = None
        self.keyed: dict[int, Any] = {}
        """The containers that the command has used and whose keys have code, by id."""
        self.is_unsure = False
        """Whether a reported loss may be a false alarm. That is so if a record's original field values are unknown: its
        ``__post_init__`` may only have refreshed a derived field. The machine then runs the command again to find
        out."""

    def remember(self, value: Any, *, is_anew: bool = False) -> None:
        """Remember the current field values of the records in ``value``, to tell later which fields a command has
        written.

        Only records with code of their own are remembered, and each only once. ``is_anew`` replaces what is
        remembered for ``value`` itself, because its ``__post_init__`` has run again.
        """
        if is_anew:
            self._made.pop(id(value), None)
        for _ in self.remembering(value):
            pass

    def remembering(self, value: Any) -> Iterator[None]:
        """:meth:`remember` in short steps."""
        self._remember_loans()
        for count, each in enumerate(objects_in(value, {}, with_keys=self.keeps_fields), 1):
            if not count % CALL_STEP_ITEMS:
                yield
            self._remember_as(each, each)

    def _remember_as(self, value: Any, original: Any) -> None:
        """Remember that ``value`` had the fields of ``original``."""
        record = record_type(type(value))
        if record is None or id(value) in self._made:
            return
        if record.has_post_init or (self._rules >= Rules.EXACT and record.has_code):
            made = {name: comparable(held) for name, held in record.attributes(original).items()}
            self._made[id(value)] = value, made
            self._given.add((type(value), *(made.get(name) for name in record.child_names)))
            self._given.update((type(value), *field) for field in made.items())
            if self.keeps_fields:
                with suppress(*ENCODING_ERRORS):
                    self._originals[id(value)] = stored_form.encode(original)

    def remember_loan(self, lent: Any, committed: Any) -> None:
        """As :meth:`remember`, for a copier's copy of ``committed``. It is cheap until a record has to be compared."""
        self._loans.append((_objects_of_copy(lent), committed))

    def _remember_loans(self) -> None:
        while self._loans:
            objects, committed = self._loans.pop()
            for each, original in zip(objects, _objects_of_copy(committed), strict=True):
                self._remember_as(each, original)

    def remember_later(self, make: Callable[[], Any]) -> None:
        """Remember what ``make`` returns, but only if a record has to be compared with it."""
        self._later.append(make)

    def remember_keys(self) -> bool:
        """Remember the keys that the command may have got, and return whether there are any. That costs their number,
        so it is worthwhile only after a record has been refused."""
        containers = self.keyed.values()
        self.keyed = {}
        self.remember([each.committed()[0] for each in containers])
        return bool(containers)

    def begin_value(self, value: Any, before: Any) -> None:
        """Prepare to read the stored form of ``value``, which replaces ``before``."""
        if self.keeps_fields:
            self._value = value
            self._before = before
            self._originals_in_value = None
            moved: Iterable[Any] = (each for each in _all_in(value) if isinstance(each, Tracked))
            self.remember_later(lambda: [each.committed() for each in moved])

    def original(self, kind: type, encoded: bytes) -> bytes | None:
        if self._originals_in_value is None:
            known = (each for each in _all_in(self._value) if id(each) in self._originals)
            found = self._originals_in_value = {
                (type(each), stored_form.encode(each)): self._originals[id(each)] for each in known
            }
            if type(self._before) is type(self._value):  # it may be a changed copy
                found.setdefault((type(self._value), stored_form.encode(self._value)), stored_form.encode(self._before))
        return self._originals_in_value.get((kind, encoded))

    def is_new(self, record: Any) -> bool:
        self._remember_loans()
        while self._later:
            self.remember(self._later.pop()())
        described = record_type(type(record))
        assert described is not None
        return (type(record), *map(comparable, described.children(record))) not in self._given

    def is_excused(self, model: Any, error: Mapping[str, Any]) -> bool:
        """A replay must not depend on the day, and a field that the command has left alone was valid when it came."""
        name = models.field_of(model, error)
        is_given = name is not None and (type(model), name, comparable(getattr(model, name, None))) in self._given
        return is_given or models.depends_on_surroundings(error)

    def remember_copy(self, original: Any, copied: Any) -> None:
        """Remember for ``copied`` the same field values as for ``original``, because copying does not run
        ``__post_init__``."""
        self._remember_loans()
        if id(original) in self._made:
            self._made.setdefault(id(copied), (copied, self._made[id(original)][1]))
        if id(original) in self._originals:
            self._originals.setdefault(id(copied), self._originals[id(original)])

    def find(self, given: Any, restored: Any) -> str | None:
        """Describe the first piece of data in ``given`` that is missing or changed in ``restored``; None if nothing is
        lost."""
        if type(given) in ATOMS and given == restored:
            return None
        record, other = record_type(type(given)), record_type(type(restored))
        if record is not None and other is not None:
            return self._in_record(given, record, restored, other)
        if record is not None:
            return _ORDER_OF_SET if self._rules >= Rules.EXACT and _holds_set(given) else None
        if other is not None:
            if self._rules >= Rules.EXACT and isinstance(given, Mapping):
                pairs = [(given[key], getattr(restored, name)) for key, name in other.fields.items() if key in given]
                if _ORDER_OF_SET in (self.find(*pair) for pair in pairs):
                    return _ORDER_OF_SET
            unknown = unknown_field(given, restored)
            return None if unknown is None else f"{type(restored).__name__} has no field {unknown}"
        if isinstance(given, Mapping) and isinstance(restored, Mapping):
            if len(given) != len(restored):
                return f"of {len(given)} keys, {len(restored)} would be restored"
            if type(restored) is defaultdict and (loss := _in_default(given, restored)):
                return loss
            values = dict.values(given) if isinstance(given, dict) and isinstance(given, Tracked) else given.values()
            return self.find(list(given), list(restored)) or self.find(list(values), list(restored.values()))
        if isinstance(given, deque) and given.maxlen is not None and not isinstance(restored, deque):
            return "a deque with a maxlen can be stored only where a deque is declared"
        if isinstance(given, list | tuple | set | frozenset | deque):
            if isinstance(restored, set | frozenset):
                return self._in_set(given, restored)
            if self._rules >= Rules.EXACT and isinstance(given, set | frozenset):
                return _ORDER_OF_SET
            if isinstance(restored, list | tuple | deque) and len(given) == len(restored):
                if are_plain(given) and given == restored:
                    return None
                return next(filter(None, map(self.find, given, restored, strict=False)), None)
        return None if _is_converted(given, restored) else f"{given!r:.60} would be restored as {restored!r:.60}"

    def _in_record(self, given: Any, record: RecordType, restored: Any, other: RecordType) -> str | None:
        kind = type(given).__name__
        if type(given) is not type(restored) and isinstance(given, type(restored)):
            return f"a {kind} would be restored as a {type(restored).__name__}; use a union of tagged structs"
        kept = other.attributes(restored)
        for name, value in record.attributes(given).items():
            if value is None and name == models.PRIVATE:  # a bare model, moved with its container
                continue
            loss = self.find(value, kept[name]) if name in kept else "it is no declared field, so it would be lost"
            if loss is None:
                continue
            if not record.has_post_init:
                return f"{kind}.{name}: {loss}"
            self._remember_loans()
            _, made = self._made.get(id(given), (None, {}))
            self.is_unsure |= not made
            if name not in made or made[name] != comparable(value) or made[name] == comparable(kept.get(name)):
                return f"{kind}.{name}: {loss} (__post_init__ runs at each restore)"
            if made == {each: comparable(held) for each, held in record.attributes(given).items()}:
                return f"{kind}.{name}: {loss}, though nothing that it may be derived from has changed"
        return None

    def _in_set(self, given: Iterable[Any], restored: set[Any] | frozenset[Any]) -> str | None:
        if isinstance(given, set | frozenset) and are_plain(given) and given == restored:
            return None
        by_bytes = {encode(each): each for each in restored}
        for item in given:
            encoded = encode(item)
            candidates = [by_bytes[encoded]] if encoded in by_bytes else restored
            if all(self.find(item, each) for each in candidates):
                return f"{item!r:.60} would not be restored as it is"
        return None


class Request(Reading):
    """The reading of a call that is not in the log yet: all its records are validated."""

    is_stored = False

    def is_new(self, record: Any) -> bool:
        return True


_ORDER_OF_SET = (
    "a set would become a list, whose order differs from node to node; store sorted(…), or declare a set there"
)


def _all_in(value: Any) -> Iterator[Any]:
    """Yield all objects in ``value``, including keys and the content of containers that track their changes."""
    stack = [value]
    seen = dict[int, Any]()
    while stack:
        for each in objects_in(stack.pop(), seen, with_keys=True):
            yield each
            if isinstance(each, Tracked):
                stack.append([*keys_in(each), *children(each)])


def _objects_of_copy(value: Any) -> list[Any]:
    """List the records and collections in a committed value or in a new copy of it, in the same order for both."""
    found = [value]
    for each in found:
        record = record_type(type(each))
        for inner in children(each) if record is None else record.values_of(each):
            if type(inner) not in ATOMS:
                found.append(inner)
    return found


def _holds_set(value: Any) -> bool:
    return isinstance(value, set | frozenset) or any(map(_holds_set, [*keys_in(value), *children(value)]))


def _in_default(given: Any, restored: defaultdict[Any, Any]) -> str | None:
    """Describe how the defaults of two ``defaultdict`` objects differ. A snapshot cannot hold a function, so the
    default of ``restored`` comes from the declaration."""
    factory = getattr(given, "default_factory", None)
    declared = restored.default_factory
    if factory is None or factory is declared:
        return None
    default = factory()
    kept = None if declared is None else declared()
    is_same = default == kept and getattr(default, "maxlen", None) == getattr(kept, "maxlen", None)
    if is_same and not (type(kept) is defaultdict and _in_default(default, kept)):
        return None
    return (
        f"a defaultdict with the default {default!r:.60} would be restored with {kept!r:.60};"
        " only the initial value of an attribute can choose the default"
    )


def _is_converted(given: Any, restored: Any) -> bool:
    if given == restored or comparable(given) == comparable(restored):
        return True
    try:
        return bool(decode(encode(given), type(restored)) == restored)
    except ENCODING_ERRORS:
        return False


def used_data(value: Any) -> Any:
    """Return ``value`` as it is encoded, but without the fields that have their defaults. A release that adds such a
    field thus gives the same data."""
    if type(value) in ATOMS:
        return value
    if (record := record_type(type(value))) is None:
        if isinstance(value, dict):
            return {key if type(key) in PLAIN else _as_key(key): used_data(each) for key, each in value.items()}
        if isinstance(value, set | frozenset):
            return sorted(map(used_data, value), key=encode)
        return list(map(used_data, value)) if isinstance(value, list | tuple | deque) else value
    kind: Any = type(value)
    positions, defaults = _positions_and_defaults(kind)
    given = models.given_fields(value) if record.is_model else None
    data = {
        encoded: each if type(each) in ATOMS else used_data(each)
        for encoded, name in record.fields.items()
        if (each := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET
        and (not _is_same(each, defaults[name]) if name in defaults else given is None or name in given)
    }
    if positions:
        last = max((at for at, encoded in enumerate(positions) if encoded in data), default=-1)
        items = [used_data(getattr(value, record.fields[encoded], msgspec.UNSET)) for encoded in positions[: last + 1]]
        return items if record.tag is None else [record.tag, *items]
    if record.is_model:
        data |= used_data(models.extras_of(value) or {})
    return data if record.tag is None else {record.tag_field: record.tag, **data}


def _is_same(value: Any, default: Any) -> bool:
    return bool(value == default) if are_plain((value, default)) else encode(value) == encode(default)


def _as_key(key: Any) -> Any:
    data = used_data(key)
    return tuple(map(_as_key, data)) if isinstance(data, list) else key if isinstance(data, dict) else data


@lru_cache(4096)
def _positions_and_defaults(kind: Any) -> tuple[list[str], dict[str, Any]]:
    """Return the encoded names of the fields if the record is an array, and its constant defaults."""
    try:
        info = type_info(kind)
    except TypeError, NameError:  # an undeclared type in a value of the type Any
        return [], {}
    return [field.encode_name for field in info.fields] * is_array(info), constant_defaults(info)


def unknown_field(data: Any, decoded: Any) -> str | None:
    """Compare the untyped ``data`` with ``decoded``, its typed form. Return the path of a field that decoding dropped
    because the type does not declare it; None if there is no such field."""
    record = record_type(type(decoded))
    pairs: Iterable[tuple[Any, Any, Any]] = ()
    if isinstance(data, dict) and isinstance(decoded, deque):  # it has a maxlen
        data = data["items"]
    if isinstance(data, dict) and record is not None:
        extra = [*(models.extras_of(decoded) or ())] if record.is_model else []
        if MARK in data:  # a field that is not set may belong to a newer class
            extra += [MARK, *msgspec.convert(data[MARK], Mark).unset]
        for name in data:
            if name not in record.fields and name != record.tag_field and name not in extra:
                return f"{name!s:.60}"
        pairs = ((name, data[name], getattr(decoded, field)) for name, field in record.fields.items() if name in data)
    elif isinstance(data, dict) and isinstance(decoded, Mapping):
        data = {name: each for name, each in data.items() if name != MARK}
        if len(data) > len(decoded):  # decoding to a TypedDict drops unknown keys
            return next(f"{name!s:.60}" for name in data if name not in decoded)
        pairs = zip(data, data.values(), decoded.values(), strict=False)
    elif isinstance(data, list | tuple):
        if record is not None and record.is_struct:  # an array_like struct
            decoded = (record.tag,) * (record.tag is not None) + msgspec.structs.astuple(decoded)
            if len(data) > len(decoded):
                return str(len(decoded))
        if isinstance(decoded, tuple) and len(data) > len(decoded):  # a named tuple
            return str(len(decoded))
        if isinstance(decoded, list | tuple | deque):
            pairs = zip(range(len(data)), data, decoded, strict=False)
        elif isinstance(decoded, set | frozenset) and decoded and not are_plain(data):
            # A set has no order, so an item has lost a field only if it matches none of the decoded items.
            unfit = (each for each in data if all(unknown_field(each, other) for other in decoded))
            pairs = (("item", each, next(iter(decoded))) for each in unfit)
    for name, inner, decoded_inner in pairs:
        if type(inner) not in ATOMS and (path := unknown_field(inner, decoded_inner)) is not None:
            return f"{name!s:.60}.{path}"
    return None
