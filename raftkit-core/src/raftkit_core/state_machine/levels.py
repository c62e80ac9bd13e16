"""Feature levels: the numbered versions of a state machine's commands, results and state.

During an upgrade, nodes with older and newer code apply the same log. The newer code declares in ``new_in`` which
commands, enum members and fields each level added. :class:`Levels` computes a description (schema) of all types and
fields that exist at a level, from that declaration and the codec's types. Nodes compare a hash of the description
before they work together. Each node also saves the description with its data, so that an undeclared change can be
reported.
"""

from __future__ import annotations

import copy
import hashlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from functools import cache
from types import MappingProxyType
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec import inspect

from raftkit_core.errors import ConfigError, LevelMismatch
from raftkit_core.state_machine.interface import RaftStateMachine

Description: TypeAlias = dict[str, str]
"""A schema of commands, results and state. It maps each field path, such as ``command[add].count``, to its type and
default, such as ``int = 0``."""


class Difference(NamedTuple):
    """A difference between the schema of the running code and a stored schema."""

    what: str
    hint: str
    is_addition: bool = False
    """Whether the running code only adds to the stored schema, and changes or removes nothing."""


_NOTHING: Mapping[int, Sequence[Any]] = MappingProxyType({})


class Levels:
    """The feature levels (numbered versions) that the code of one state machine supports, ``oldest`` to ``newest``.
    ``new_in`` maps each level to the types, enum members and fields that it added.

    A type in ``optional`` that ``new_in`` does not list is assigned a level above ``newest``, so commands of that type
    are never accepted. ``type_info`` describes a type; a codec that knows more types than msgspec has its own.

    Raises: ConfigError for an invalid ``new_in`` or ``oldest``.
    """

    def __init__(
        self,
        name: str,
        types: Mapping[str, Any],
        new_in: Mapping[int, Sequence[Any]] = _NOTHING,
        oldest: int = 1,
        optional: Iterable[type] = (),
        type_info: Callable[[Any], Any] = inspect.type_info,
    ) -> None:
        self._type_info = type_info
        self.name = name
        self.oldest = oldest
        self.newest = max(new_in, default=1)
        self._new_in = new_in
        self._types = types
        """The types of ``command``, ``result`` and ``state``."""
        self._described: dict[int, tuple[Description, dict[str, str]]] = {}
        """The schema of each feature level, cached because it takes milliseconds to compute."""
        self._enters_metadata = False
        self._new: dict[Any, int] = {}
        """For each type and enum member that a later version of the machine added, the number of that version (its
        feature level)."""
        self._new_fields: dict[type, dict[str, int]] = {}
        for level, additions in new_in.items():
            if type(level) is not int or level < 2:
                raise self._wrong(f"names level {level!r}; new levels start at 2")
            for addition in additions:
                self._declare(level, addition)
        for type_ in optional:
            self._new.setdefault(type_, self.newest + 1)
        self.most_needed = max([self.newest, *self._new.values()])
        """The highest feature level (version of the machine) that any command can require. It exceeds ``newest`` if the
        codec has optional command types that the machine does not support."""
        for type_, new in self._new_fields.items():
            info = self._type_info(type_)
            order = [new.get(field.name, 1) for field in getattr(info, "fields", ())]
            if getattr(info, "array_like", False) and order != sorted(order):
                raise self._wrong(f"names fields of {type_.__name__}; in an array_like type, newer ones come last")
        if not 1 <= self.oldest <= self.newest:
            raise ConfigError(
                f"{name}: oldest_level is {oldest}, the newest level is {self.newest}",
                hint="name in oldest_level a level that new_in has, or 1",
            )

    @classmethod
    def of(cls, machine: RaftStateMachine[Any, Any]) -> Levels:
        """Return the feature levels (numbered versions) that ``machine`` declares. Raises: ConfigError."""
        types = {
            "command": getattr(machine.codec, "command_type", Any),
            "result": getattr(machine.codec, "result_type", Any),
            "state": getattr(machine, "state_type", Any),
        }
        optional = getattr(machine.codec, "optional_types", ())
        type_info = getattr(machine.codec, "type_info", inspect.type_info)
        return cls(machine.name, types, machine.new_in, machine.oldest_level, optional, type_info)

    def with_annotated_types(self) -> Levels:
        """Return a copy of this object whose schemas also describe the types inside
        ``Annotated[…, Meta(description=…)]``.

        The schemas that nodes exchange and store show such a type only as "metadata". That must stay so, because older
        releases compare those schemas with their own and would report a mismatch.
        """
        detailed = copy.copy(self)
        detailed._described, detailed._enters_metadata = {}, True
        return detailed

    def _declare(self, level: int, addition: Any) -> None:
        if not isinstance(addition, tuple):
            if not isinstance(addition, type | Enum):
                raise self._wrong(f"names {addition!r}, which is no type, enum member or (type, 'field')")
            self._new[addition] = level
            return
        if len(addition) != 2 or not isinstance(addition[0], type):
            raise self._wrong(f"names {addition!r}; a field is written as (type, 'field')")
        type_, name = addition
        info = self._type_info(type_)
        fields = {field.name: field for field in getattr(info, "fields", ())}
        if name not in fields or fields[name].required:
            raise self._wrong(f"names {type_.__name__}.{name}, which is no field with a default")
        if getattr(info, "forbid_unknown_fields", False):
            raise self._wrong(
                f"names {type_.__name__}.{name}, but {type_.__name__} forbids unknown fields: older code could not"
                " read it"
            )
        self._new_fields.setdefault(type_, {})[name] = level

    def _wrong(self, text: str) -> ConfigError:
        return ConfigError(
            f"{self.name}: new_in {text}", hint="write it like new_in = {2: [Command, (Command, 'field')]}"
        )

    def check(self, level: int) -> None:
        """Check that this code is new enough to apply the log of a cluster that runs version ``level`` of the machine.
        Raises: LevelMismatch."""
        if level > self.newest:
            raise LevelMismatch(
                f"{self.name} is at level {level}, this code knows up to {self.newest}",
                hint="start the newer code that the cluster runs",
            )

    # --- descriptions -----------------------------------------------------------------------------------------------

    def description(self, level: int) -> Description:
        """Return the schema of the commands, results and state in version ``level`` of the machine. Two programs with
        equal schemas decode the same bytes alike."""
        return self._describe(level)[0]

    def fingerprint(self, level: int) -> str:
        """Return a hash of the schema of version ``level``, as 16 hex digits. Nodes compare it to detect incompatible
        code."""
        text = "\n".join(f"{path}: {what}" for path, what in sorted(self.description(level).items()))
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def difference(self, known: Mapping[str, str], level: int, released: int | None = None) -> Difference | None:
        """Compare this code's schema for version ``level`` of the machine with ``known``, a schema that was recorded
        from earlier code. Return a difference, or None if they are equal.

        ``released`` is the newest version that the code already in use supports (default: ``level``). If this code only
        adds to ``known``, the hint suggests declaring the additions in a version after ``released``.
        """
        description, sources = self._describe(level)
        if description == known:
            return None
        gone = sorted(known.keys() - description.keys())
        if gone:
            return Difference(
                f"{gone[0]} is gone", "start the earlier code, or put it back: nothing may ever be removed"
            )
        for path, before in known.items():
            if description[path] != before:
                return Difference(
                    f"{path} was {before}, and is {description[path]}",
                    "leave it as it was, and add a new field or command for the new meaning",
                )
        added = [path for path in description if path not in known]
        news = [path for path in added if not any(path.startswith((f"{p}.", f"{p}[")) for p in added)]
        declared = self._declaration(max(released or 1, level), [sources[path] for path in news])
        return Difference(f"{news[0]} is new", f"say so in the newer code: new_in = {declared}", is_addition=True)

    def _declaration(self, released: int, additions: Iterable[str]) -> str:
        """Return the source text of a corrected ``new_in``, for an error hint.

        The text repeats what the machine already declares. It lists ``additions`` under a version of the machine after
        ``released``, the newest version already in use.
        """
        added = dict.fromkeys(additions)
        lines = {
            level: [text for text in dict.fromkeys(map(_source, old)) if text not in added]
            for level, old in self._new_in.items()
        }
        lines.setdefault(max(released + 1, self.newest), []).extend(added)
        texts = [f"{level}: [{', '.join(parts)}]" for level, parts in sorted(lines.items())]
        return f"{{{', '.join(texts)}}}"

    def _describe(self, level: int) -> tuple[Description, dict[str, str]]:
        found = self._described.get(level)
        if found is None:
            found = self._described[level] = self._described_anew(level)
        return found

    def _described_anew(self, level: int) -> tuple[Description, dict[str, str]]:
        reader = _Describer(level, self._new, self._new_fields, self._enters_metadata)
        for root, type_ in self._types.items():
            try:
                info = self._type_info(type_)
            except (TypeError, NameError):
                continue  # msgspec does not know these types
            if not isinstance(info, inspect.AnyType) and reader.is_known(info):
                reader.add(root, reader.describe(root, info), getattr(type_, "__name__", str(type_)))
        return reader.paths, reader.sources

    # --- values -----------------------------------------------------------------------------------------------------

    def needed(self, command: Any) -> int:
        """Return the lowest feature level (version of the machine) that has all the types, enum members and fields in
        ``command``. A new field counts only if it differs from its default."""
        level = 1
        for part in _parts(command):
            level = max(level, self._new.get(part if isinstance(part, Enum) else type(part), 1))
            for name, since in self._new_fields.get(type(part), {}).items():
                if since > level and getattr(part, name) != self._default(type(part), name):
                    level = since
        return level

    def newer_fields(self, level: int) -> dict[type, dict[str, Any]]:
        """Return, for each type, the fields that were added after version ``level`` of the machine, with their
        defaults."""
        return {
            kind: {name: self._default(kind, name) for name, since in fields.items() if since > level}
            for kind, fields in self._new_fields.items()
        }

    def as_read_at(self, level: int, value: Any) -> Any:
        """Return ``value`` without its unused new fields, so that it encodes as in an older release.

        A field is new if it was added after version ``level`` of the machine. It is unused if it has its default. A new
        field with another value is kept, and then the encodings differ.
        """
        if not self._new_fields:
            return value
        kind: Any = type(value)
        if kind in _MAPPINGS:
            return {self.as_read_at(level, key): self.as_read_at(level, each) for key, each in value.items()}
        if kind in _COLLECTIONS:
            return kind(self.as_read_at(level, each) for each in value)
        if isinstance(value, deque):
            return deque((self.as_read_at(level, each) for each in value), value.maxlen)
        if hasattr(kind, "__pydantic_fields__"):  # a model is encoded without the fields that are unset
            model = copy.copy(value)
            vars(model).update({name: self.as_read_at(level, each) for name, each in vars(value).items()})
            model.model_fields_set.difference_update(self.newer_fields(level).get(kind, ()))
            return model
        config = getattr(kind, "__struct_config__", None)
        fields = tuple(getattr(kind, "__dataclass_fields__", ())) if config is None else kind.__struct_fields__
        if config is None and not fields:
            return value
        new = self._new_fields.get(kind, {})
        omits_defaults = config is not None and config.omit_defaults
        names = tuple(
            name
            for name in fields
            if (new.get(name, 1) <= level and not omits_defaults) or getattr(value, name) != self._default(kind, name)
        )
        if names and config is not None and config.array_like:
            names = kind.__struct_fields__[
                : kind.__struct_fields__.index(names[-1]) + 1
            ]  # an array identifies fields by position, so only trailing fields can be left out
        return _shape(kind, names)(*(self.as_read_at(level, getattr(value, name)) for name in names))

    def _default(self, kind: type, name: str) -> Any:
        """Return the default of the field ``name``, or ``msgspec.NODEFAULT`` if the field is required."""
        field = _defaults(self._type_info, kind).get(name)
        if field is None:
            return msgspec.NODEFAULT
        return field.default_factory() if field.default is msgspec.NODEFAULT else field.default


def _source(addition: Any) -> str:
    """Return the source text that declares a new type, enum member or field in a machine's ``new_in``: ``Remove``,
    ``Colour.BLUE`` or ``(Add, 'note')``. Error hints show this text. A type can override it with a ``name_in_new_in``
    method."""
    type_, field = addition if isinstance(addition, tuple) else (addition, None)
    if isinstance(type_, Enum):
        return f"{type(type_).__name__}.{type_.name}"
    named: Callable[[str | None], str] | None = getattr(type_, "name_in_new_in", None)
    if named is not None:
        return named(field)
    return str(type_.__name__) if field is None else f"({type_.__name__}, {field!r})"


class _Describer:
    """Builds the schema of one version of a machine in ``paths``. ``sources`` maps each field path to the source text
    that would declare the field as new, for use in error hints."""

    def __init__(
        self, level: int, new: Mapping[Any, int], new_fields: Mapping[type, Mapping[str, int]], enters_metadata: bool
    ) -> None:
        self._enters_metadata = enters_metadata
        self.paths: Description = {}
        self.sources: dict[str, str] = {}
        self._level = level
        self._new = new
        self._new_fields = new_fields
        self._around: dict[type, str] = {}
        """The enclosing types with their field paths, to detect recursive types."""

    def describe(self, path: str, info: Any) -> str:
        """Return the schema text for the type ``info`` at the field path ``path``. Fields, enum members and tagged
        types get their own entries below ``path``, because a later version may add more of them."""
        match info:
            case inspect.Metadata() if self._enters_metadata:
                return f"described {self.describe(path, info.type)}"
            case inspect.UnionType():
                return " | ".join(sorted({self.describe(path, each) for each in info.types if self.is_known(each)}))
            case inspect.EnumType():
                for member in info.cls:
                    if self._new.get(member, 1) <= self._level:
                        self.add(f"{path}[{member.value!r}]", "member", f"{info.cls.__name__}.{member.name}")
                return "enum"
            case inspect.LiteralType():
                return f"one of {', '.join(sorted(map(repr, info.values)))}"
            case inspect.CustomType():
                return str(info.cls.__qualname__)
            case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType() | inspect.TypedDictType():
                tag = getattr(info, "tag", None)
                if tag is None:
                    return self._describe_fields(path, info)
                path = f"{path}[{tag}]"
                self.add(path, self._describe_fields(path, info), _source(info.cls))
                return "tagged"
            case _:
                return self._describe_plain(path, info)

    def is_known(self, info: Any) -> bool:
        return self._new.get(getattr(info, "cls", None), 1) <= self._level

    def add(self, path: str, what: str, source: str) -> None:
        self.paths[path] = what
        self.sources[path] = source

    def _describe_fields(self, path: str, info: Any) -> str:
        if info.cls in self._around:
            return f"as {self._around[info.cls]}"
        self._around[info.cls] = path
        new = self._new_fields.get(info.cls, {})
        for field in info.fields:
            if new.get(field.name, 1) <= self._level:
                inner = f"{path}.{getattr(field, 'encode_name', field.name)}"
                what = self.describe(inner, field.type) + _default_text(field)
                self.add(inner, what, _source((info.cls, field.name)))
        del self._around[info.cls]
        kind = "array" if getattr(info, "array_like", isinstance(info, inspect.NamedTupleType)) else "map"
        return kind if getattr(info, "tag_field", None) in (None, "type") else f"{kind} told apart by {info.tag_field}"

    def _describe_plain(self, path: str, info: Any) -> str:
        """Describe numbers, text and collections, with their limits."""
        inner = [("", getattr(info, name, None)) for name in ("item_type", "key_type", "value_type")]
        inner += [(f"[{at}]", each) for at, each in enumerate(getattr(info, "item_types", ()))]
        said = [self.describe(path + at, each) for at, each in inner if each is not None]
        said += [f"{name} {getattr(info, name)!r}" for name in _LIMITS if getattr(info, name, None) is not None]
        kind = type(info).__name__.removesuffix("Type").lower()
        return f"{kind}({', '.join(said)})" if said else kind


_LIMITS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern", "tz")


def _default_text(field: Any) -> str:
    if field.required:
        return ""
    if type(field.default) in _PLAIN:
        return f" = {field.default!r}"
    if isinstance(field.default, Enum):
        return f" = {field.default.value!r}"
    return " = default"


_PLAIN = frozenset((bool, int, float, str, bytes, type(None)))
_MAPPINGS = frozenset((dict, defaultdict, Counter, OrderedDict))
_COLLECTIONS = frozenset((list, tuple, set, frozenset))


def _parts(value: Any) -> Iterator[Any]:
    """All structs, dataclasses and enum members in ``value``."""
    if type(value) in _PLAIN:
        return
    if isinstance(value, Mapping):
        for key, each in value.items():
            yield from _parts(key)
            yield from _parts(each)
    elif isinstance(value, list | tuple | set | frozenset | deque):
        for each in value:
            yield from _parts(each)
    else:
        yield value
        fields: Iterable[str] = getattr(value, "__struct_fields__", ()) or getattr(value, "__dataclass_fields__", ())
        for name in fields or getattr(value, "__pydantic_fields__", ()):
            yield from _parts(getattr(value, name))


@cache
def _defaults(type_info: Callable[[Any], Any], kind: Hashable) -> dict[str, Any]:
    """The fields of a type that have a default, by name."""
    return {field.name: field for field in type_info(kind).fields if not field.required}


@cache
def _shape(kind: Any, names: tuple[str, ...]) -> Any:
    """A struct type that encodes like ``kind``, a struct or dataclass, but only with the fields ``names``."""
    config = getattr(kind, "__struct_config__", None)
    if config is None:
        return msgspec.defstruct(kind.__name__, names, frozen=True)
    return msgspec.defstruct(
        kind.__name__,
        names,
        rename=dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True)),
        tag_field=config.tag_field,
        tag=config.tag,
        array_like=config.array_like,
        frozen=True,
    )


__all__ = ["Description", "Difference", "Levels"]
