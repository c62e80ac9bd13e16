"""Feature levels: the numbered versions of a state machine's commands, results and state.

During an upgrade, nodes with older and newer code apply the same log. The newer code declares in ``new_in`` which
commands, enum members and fields each level added. :class:`Levels` computes a description (schema) of all types and
fields that exist at a level, from that declaration and the codec's types. Nodes compare a hash of the description
before they work together. Each node also saves the description with its data, so that an undeclared change can be
reported.
"""

import copy
import hashlib
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from itertools import chain
from math import inf
from types import MappingProxyType, UnionType
from typing import Any, Literal, NamedTuple, TypeAlias, Union, get_args, get_origin
from uuid import UUID

import msgspec
from msgspec import inspect

from raftkit_core.errors import ConfigError, LevelMismatch
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.state_machine.interface import RaftStateMachine

Description: TypeAlias = dict[str, str]
"""A schema of commands, results and state. It maps each field path, such as ``command[add].count``, to its type and
default, such as ``int = 0``."""
RUNS_ON_LEADER: Description = {"run_on": "leader"}  # stored format
"""The schema of every level at which only the leader runs the commands. Calls and results are then no part of the log,
and the log itself records the stored types."""


def ran_on_every_node(name: str, kind: type, level: int) -> LevelMismatch:
    """The refusal of the class ``kind``, which runs on the leader, on data of ``level`` that has the calls."""
    return LevelMismatch(
        f"every node has run the commands of {name}, but {kind.__module__}.{kind.__name__} runs them on the leader;"
        " nothing was changed",
        hint=f'to go on as before, write run_on="all" in the class statement of {kind.__name__}; to switch, which is'
        f' irreversible, write run_on="leader", since={level + 1}',
    )


class Difference(NamedTuple):
    """A difference between the schema of the running code and a stored schema."""

    what: str
    hint: str
    is_addition: bool = False
    """Whether the running code only adds to the stored schema, and changes or removes nothing."""


SAME_VALUES = (
    "if the import computes it, write a constant instead and let a command set the value; a field may have a"
    " default_factory"
)
_TEXT = re.compile(r"""b?(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")""")


def without_texts(declaration: str) -> str:
    """Hide the text and bytes in an initial value or a default, because they may be secrets."""
    return re.sub("( = |default ).*", lambda value: _TEXT.sub(_hidden, value[0]), declaration)


def _hidden(text: re.Match[str]) -> str:
    return text[0] if len(text[0].removeprefix("b")) == 2 else "'…'"


class _Widening(NamedTuple):
    """A member that the union or ``Literal`` in a field has gained."""

    owner: Any
    field: str
    member: Any


_NOTHING: Mapping[int, Sequence[Any]] = MappingProxyType({})


class Levels:
    """The feature levels (numbered versions) that the code of one state machine supports, ``oldest`` to ``newest``.
    ``new_in`` maps each level to the types, enum members and fields that it added, and to the members that the type of
    a field has gained: ``(Item, "note", None)``.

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
        self._described: dict[int, _Describer] = {}
        self._infos: dict[str, Any] = {}
        self._widenings: dict[_Widening, int] = {}
        """The schema of each feature level, cached because it takes milliseconds to compute."""
        self._enters_metadata = self._is_editable = False
        self._detailed: Levels | None = None
        self.leader_runs_from = inf
        """The level from which only the leader runs the commands."""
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
        levels = cls(machine.name, types, machine.new_in, machine.oldest_level, optional, type_info)
        levels._is_editable = isinstance(machine, ClassMachine)
        if isinstance(machine, EffectMachine):
            levels.leader_runs_from = machine.leader_runs_from
        return levels

    @property
    def newest_described(self) -> int:
        """The newest level that has a schema, or else 1. A level at which the leader runs the commands has none."""
        return int(max(1, min(self.newest, self.leader_runs_from - 1)))

    def with_annotated_types(self) -> Levels:
        """Return levels whose schemas look through ``Annotated[…, Meta(description=…)]``, and describe
        each record in a union.

        The other schemas show such a type only as "metadata", and only the last of such records. That must stay so,
        because stores of releases up to 0.1.14 hold those schemas, and a start compares them with the code's.
        """
        if self._enters_metadata or not self._describe(self.newest_described).is_ambiguous:
            return self
        if self._detailed is None:
            self._detailed = copy.copy(self)
            self._detailed._described = {}
            self._detailed._enters_metadata = True
        return self._detailed

    def _declare(self, level: int, addition: Any) -> None:
        if not isinstance(addition, tuple):
            if not isinstance(addition, type | Enum):
                raise self._wrong(f"names {addition!r}, which is not a type, enum member or (type, 'field')")
            self._new[addition] = level
            return
        if len(addition) not in (2, 3) or not isinstance(addition[0], type):
            raise self._wrong(f"names {addition!r}; a field is written as (type, 'field')")
        type_, name, *gained = addition
        info = self._type_info(type_)
        fields = {field.name: field for field in getattr(info, "fields", ())}
        if gained:
            if name not in fields:
                raise self._wrong(f"names {type_.__name__}.{name}, which is not a field")
            self._widenings |= {_Widening(type_, name, each): level for each in _members_in(gained[0])}
            return
        if name not in fields or fields[name].required:
            raise self._wrong(f"names {type_.__name__}.{name}, which is not a field with a default")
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
            back = f"; to roll it back on all nodes, keep its level: new_in = {self._declaration(level - 1, [])}"
            raise LevelMismatch(
                f"{self.name} is at level {level}, this code knows up to {self.newest}",
                hint="start the newer code that the cluster runs" + back * self._is_editable,
            )

    # --- descriptions -----------------------------------------------------------------------------------------------

    def description(self, level: int) -> Description:
        """Return the schema of the commands, results and state in version ``level`` of the machine. Two programs with
        equal schemas decode the same bytes alike."""
        return self._describe(level).paths

    def fingerprint(self, level: int) -> str:  # stored format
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
        whole = self._describe(level)
        if whole.paths == known:
            return None
        gained, narrowed = self._gained(known, level)
        description = narrowed.paths
        gone = sorted(known.keys() - description.keys())
        if gone:
            return Difference(
                f"{gone[0]} is gone", f"start the earlier code, or put it back: it was {without_texts(known[gone[0]])}"
            )
        for path, before in known.items():
            if description[path] != before:
                before = without_texts(before)
                now = without_texts(whole.paths.get(path, description[path]))
                if before == now and "…" in now:
                    return Difference(f"{path} has another default", f"leave it as it was; {SAME_VALUES}")
                return Difference(
                    f"{path} was {before}, and is {now}",
                    "leave it as it was, and add a new field or command for the new meaning",
                )
        added = [path for path in description if path not in known]
        news = [path for path in added if not any(path.startswith((f"{p}.", f"{p}[")) for p in added)]
        sources = [*(narrowed.sources[path] for path in news), *map(_source, gained)]
        hint = f"say so in the newer code: new_in = {self._declaration(max(released or 1, level), sources)}"
        what = f"{news[0]} is new" if news else f"a member of {whole.members[gained[0]]} is new"
        return Difference(what, hint, is_addition=True)

    def _gained(self, known: Mapping[str, str], level: int) -> tuple[list[Any], _Describer]:
        """Find the members of unions and literals that ``known`` lacks. Return them, and the schema without them."""

        def distance(schema: _Describer) -> int:
            pairs = ((what, schema.paths.get(path, "")) for path, what in known.items())
            words = [[Counter(_WORD.findall(each)) for each in pair] for pair in pairs if pair[0] != pair[1]]
            return sum((old - new).total() + (new - old).total() for old, new in words)

        gained: list[Any] = []
        best = whole = self._describe(level)
        changed = [path for path, what in known.items() if whole.paths.get(path) != what]
        # Of records that look alike, the last is most likely the new one. Naming its class is shorter than its places.
        near = [
            each for each in reversed(whole.members) if any(path.startswith(whole.members[each]) for path in changed)
        ]
        near.sort(key=lambda each: isinstance(each, _Widening))
        while near:
            tried = {each: self._described_anew(level, [each, *gained]) for each in near}
            near = sorted(
                (each for each in near if distance(tried[each]) < distance(best)),
                key=lambda each: distance(tried[each]),
            )
            if near:
                gained.insert(0, near.pop(0))
                best = tried[gained[0]]
        return gained, best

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

    def _describe(self, level: int) -> _Describer:
        found = self._described.get(level)
        if found is None:
            found = self._described[level] = self._described_anew(level)
        return found

    def _described_anew(self, level: int, left_out: Iterable[Any] = ()) -> _Describer:
        new = self._new | self._widenings | dict.fromkeys(left_out, level + 1)
        reader = _Describer(level, new, self._new_fields, self._enters_metadata)
        if level >= self.leader_runs_from:
            reader.paths = dict(RUNS_ON_LEADER)
            return reader
        for root, type_ in self._types.items():
            try:
                info = self._infos[root] = self._infos.get(root) or self._type_info(type_)
            except TypeError, NameError:
                continue  # msgspec does not know these types
            if not isinstance(info, inspect.AnyType) and reader.is_known(info):
                reader.add(root, reader.describe(root, info), getattr(type_, "__name__", str(type_)))
        return reader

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
            for (owner, name, member), since in self._widenings.items():
                if since > level and type(part) is owner and _holds(getattr(part, name), member):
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
        if kind in _MAPPING_TYPES:
            return {self.as_read_at(level, key): self.as_read_at(level, each) for key, each in value.items()}
        if kind in _COLLECTION_TYPES:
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
    type_, field, *gained = addition if isinstance(addition, tuple) else (addition, None)
    if gained:
        member = re.sub(r"<class '(.*)'>|^typing\.", r"\1", repr(gained[0])).replace("NoneType", "None")
        place = _source((type_, field)).removeprefix("(").removesuffix(")")
        return f"({place}, {member if member.startswith('Literal[') else member.rpartition('.')[2]})"
    if isinstance(type_, Enum):
        return f"{type(type_).__name__}.{type_.name}"
    named: Callable[[str | None], str] | None = getattr(type_, "name_in_new_in", None)
    if named is not None:
        return named(field)
    return str(type_.__name__) if field is None else f"({type_.__name__}, {field!r})"


def _members_in(annotation: Any) -> list[Any]:
    """Split a union into its classes, and a ``Literal`` into one for each value."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin in (Union, UnionType):
        return [member for each in arguments for member in _members_in(each)]
    if origin is Literal:
        return [Literal[each.value if isinstance(each, Enum) else each] for each in arguments]
    return [type(None) if annotation is None else origin or annotation]


def _class_of(info: Any) -> Any:
    """The class of the values of a type that is neither a union nor a ``Literal``."""
    if isinstance(info, inspect.Metadata):
        return _class_of(info.type)
    kind = getattr(info, "cls", None) or getattr(info, "annotation", None)
    name = type(info).__name__.removesuffix("Type").removeprefix("Var").lower()
    return _CLASS_BY_NAME.get(name, object) if kind is None else get_origin(kind) or kind


_CLASS_BY_NAME: dict[str, type] = {"none": type(None)} | {
    each.__name__.lower(): each
    for each in (
        *(bool, int, float, str, bytes, bytearray, list, tuple, set, frozenset, dict),
        *(Decimal, UUID, datetime, date, time, timedelta),
    )
}
_WORD = re.compile(r"'[^']*'|\w+")


def _holds(value: Any, member: Any) -> bool:
    """Whether ``value``, or a collection in it, has a value of ``member``, a class or a ``Literal``."""
    if get_origin(member) is Literal:
        if Literal[value.value if isinstance(value, Enum) else value if type(value) in _PLAIN else ...] == member:
            return True
    elif isinstance(value, member) and not (member is int and isinstance(value, bool)):
        return True
    items = chain(value, value.values()) if isinstance(value, Mapping) else value
    return isinstance(value, Mapping | list | tuple | set | frozenset | deque) and any(
        _holds(each, member) for each in items
    )


class _Describer:  # stored format
    """Builds the schema of one version of a machine in ``paths``. ``sources`` maps each field path to the source text
    that would declare the field as new, for use in error hints."""

    def __init__(
        self, level: int, new: Mapping[Any, int], new_fields: Mapping[type, Mapping[str, int]], enters_metadata: bool
    ) -> None:
        self._enters_metadata = enters_metadata
        self.paths: Description = {}
        self.sources: dict[str, str] = {}
        self.members: dict[Any, str] = {}
        """The field path of each member of a union or ``Literal``, by what would declare it as new."""
        self.is_ambiguous = False
        """Whether ``enters_metadata`` may make a difference."""
        self._field: tuple[Any, str] | None = None
        """The record type and the field that is being described."""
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
                return self.describe(path, info.type)
            case inspect.UnionType():
                members = [each for each in info.types if self.is_known(each) and self._has_member(path, each)]
                texts = [text for each in members if (text := self.describe(path, each)) != "one of "]
                self.is_ambiguous |= texts.count("map") > 1
                if self._enters_metadata:  # records without a tag count one by one
                    return " | ".join(sorted([*set(texts) - {"map"}, *["map"] * texts.count("map")]))
                return " | ".join(sorted(set(texts)))
            case inspect.EnumType():
                for member in info.cls:
                    if self._new.get(member, 1) <= self._level:
                        self.add(f"{path}[{member.value!r}]", "member", f"{info.cls.__name__}.{member.name}")
                return "enum"
            case inspect.LiteralType():
                values = [each for each in info.values if self._has(path, Literal[each])]
                return f"one of {', '.join(sorted(map(repr, values)))}"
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
                self.is_ambiguous |= isinstance(info, inspect.Metadata)
                return self._describe_plain(path, info)

    def is_known(self, info: Any) -> bool:
        return self._new.get(getattr(info, "cls", None), 1) <= self._level

    def _has_member(self, path: str, info: Any) -> bool:
        """Whether the union at ``path`` has the member ``info`` at this level."""
        if hasattr(info, "fields") and isinstance(info.cls, type):
            self.members.setdefault(info.cls, path)
        return isinstance(info, inspect.LiteralType) or self._has(path, _class_of(info))

    def _has(self, path: str, member: Any) -> bool:
        if self._field is None:
            return True
        self.members.setdefault(widening := _Widening(*self._field, member), path)
        return self._new.get(widening, 1) <= self._level

    def add(self, path: str, what: str, source: str) -> None:
        if self.paths.get(path, what) != what:  # two records of a union, or a key and a value, have this field
            self.is_ambiguous = True
            if self._enters_metadata:
                what = " or ".join(sorted({what, *self.paths[path].split(" or ")}))
        self.paths[path] = what
        self.sources[path] = source

    def _describe_fields(self, path: str, info: Any) -> str:
        if info.cls in self._around:
            return f"as {self._around[info.cls]}"
        self._around[info.cls] = path
        new = self._new_fields.get(info.cls, {})
        outer = self._field
        for field in info.fields:
            self._field = get_origin(info.cls) or info.cls, field.name
            if new.get(field.name, 1) <= self._level:
                inner = f"{path}.{getattr(field, 'encode_name', field.name)}"
                what = self.describe(inner, field.type) + self._default_text(field)
                self.add(inner, what, _source((info.cls, field.name)))
        del self._around[info.cls]
        self._field = outer
        kind = "array" if getattr(info, "array_like", isinstance(info, inspect.NamedTupleType)) else "map"
        return kind if getattr(info, "tag_field", None) in (None, "type") else f"{kind} told apart by {info.tag_field}"

    def _default_text(self, field: Any) -> str:
        if field.required:
            return ""
        if isinstance(field.default, Decimal | timedelta):
            self.is_ambiguous = True
            return f" = {field.default}" if self._enters_metadata else " = default"
        if type(field.default) in _PLAIN:
            return f" = {field.default!r}"
        return f" = {field.default.value!r}" if isinstance(field.default, Enum) else " = default"

    def _describe_plain(self, path: str, info: Any) -> str:
        """Describe numbers, text and collections, with their limits."""
        inner = [("", getattr(info, name, None)) for name in ("item_type", "key_type", "value_type")]
        inner += [(f"[{at}]", each) for at, each in enumerate(getattr(info, "item_types", ()))]
        said = [self.describe(path + at, each) for at, each in inner if each is not None]
        said += [f"{name} {getattr(info, name)!r}" for name in _LIMITS if getattr(info, name, None) is not None]
        kind = getattr(info, "described_as", type(info).__name__.removesuffix("Type").lower())
        return f"{kind}({', '.join(said)})" if said else kind


_LIMITS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern", "tz")  # stored format


_PLAIN = frozenset((bool, int, float, str, bytes, type(None)))
_MAPPING_TYPES = frozenset((dict, defaultdict, Counter, OrderedDict))
_COLLECTION_TYPES = frozenset((list, tuple, set, frozenset))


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
