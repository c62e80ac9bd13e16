"""Derives the command, query, result and state types of a replicated class; rejects what cannot be replicated."""

from __future__ import annotations

import builtins
import copy
import dataclasses
import inspect
import sys
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property, partial, reduce
from operator import or_
from pathlib import Path
from types import CodeType
from typing import Any, ClassVar, Protocol, get_type_hints
from zlib import crc32

import msgspec
from msgspec.inspect import CustomType, FrozenSetType, SetType, StructType, type_info

from raftkit_core.errors import BadCommand, CommandRejected, ConfigError
from raftkit_core.replicated.attributes import Attribute, Cached, Constant
from raftkit_core.replicated.losses import ENCODING_ERRORS
from raftkit_core.replicated.shapes import is_immutable, members_of, plain_types, types_in
from raftkit_core.replicated.values import PLAIN
from raftkit_core.state_machine.levels import Levels
from raftkit_core.state_machine.nesting import with_stack_headroom


class MethodCall(msgspec.Struct, frozen=True):
    """Base class of the structs that are generated for commands and queries. An instance holds one call's arguments."""

    __levels__: ClassVar[Callable[[], Levels] | None] = None
    """A function that returns the ``Levels`` of the replicated class, which tell what each version of the class added.
    :func:`for_older_nodes` uses them to omit unused new parameters and fields. None if the class has no ``new_in``."""
    __machine__: ClassVar[str | None] = None
    """The name of the state machine that the call is for. A remote client compares it with the cluster's."""

    @classmethod
    def name_in_new_in(cls, parameter: str | None) -> str:
        return repr(cls.__name__ if parameter is None else f"{cls.__name__}.{parameter}")


def for_older_nodes(call: Any) -> Any:
    """Return ``call`` without its unused new parameters and fields, because older nodes would refuse them.

    A parameter or field is new if it was added after the first version of the class (feature level 1). It is unused if
    it has its default value.
    """
    levels = getattr(type(call), "__levels__", None)
    return call if levels is None else levels().as_read_at(1, call)


def encode_call(call: MethodCall) -> bytes:
    """Encode ``call`` to the same bytes as the state machine's codec does. Raises: BadCommand."""
    try:
        return with_stack_headroom(lambda call: msgspec.msgpack.encode(for_older_nodes(call)), call)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise BadCommand(f"{type(call).__name__}() cannot be encoded: {error}") from error


def query_as_json(query: Any) -> Any:
    """Return the value to send in a JSON body for ``query``.

    If JSON would change an argument, such as an integer key in an untyped dict, return the call as MessagePack bytes,
    which JSON carries as base64. Raises: BadCommand.
    """
    if not isinstance(query, MethodCall):
        return query
    body, data = encode_call(query), for_older_nodes(query)
    with suppress(*ENCODING_ERRORS):
        through_json = msgspec.convert(msgspec.json.decode(msgspec.json.encode(data)), type(query), str_keys=True)
        if through_json == msgspec.msgpack.decode(body, type=type(query)):
            return data
    return body


class _Attributes(msgspec.Struct):
    """Base class of two generated structs: the state, and the struct that lists the result type of each command."""

    @classmethod
    def name_in_new_in(cls, name: str | None) -> str:
        return repr(name)


class Method:
    """Describes one command or query. ``call_type`` is the generated struct that holds the arguments of a call."""

    def __init__(self, owner: str, name: str, marked: Marked, names: Mapping[str, Any]) -> None:
        self.name = name
        function = self.function = marked.function
        self.frees_space = marked.frees_space
        where = f"{owner}.{name}"
        kinds = (inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction)
        if any(is_kind(function) for is_kind in kinds):
            raise _refused(
                f"{where} is async or a generator", "write a plain method: it only computes, and waits for nothing"
            )
        hints = _hints(function, where, names)
        _, *parameters = inspect.signature(function).parameters.values()
        for parameter in parameters:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise _refused(f"{where} takes *{parameter.name}", "give it a parameter of type list or dict instead")
            if parameter.name not in hints:
                raise _refused(f"{where} has no type for {parameter.name}", f"annotate it, as in {parameter.name}: int")
            _check(hints[parameter.name], f"{where}: {parameter.name}")
        if "return" not in hints:
            raise _refused(f"{where} has no type for its result", "annotate it, as in -> int or -> None")
        self.result_type = hints["return"]
        _check(self.result_type, f"{where}: the result")
        result = type_info(self.result_type)
        self.returns_sets = any(isinstance(each, SetType | FrozenSetType) for each in types_in(result))
        self.result_kinds = plain_types(result)
        """The scalar types, such as int or str, that already fit the declared return type. A result of such a type
        needs no conversion."""
        self.parameters = [parameter.name for parameter in parameters]
        self.is_immutable = all(is_immutable(type_info(hints[name])) for name in self.parameters)
        """Whether all parameters have immutable types."""
        self._has_keywords = any(parameter.kind is parameter.KEYWORD_ONLY for parameter in parameters)
        self._signature = inspect.signature(function).replace(
            parameters=parameters, return_annotation=inspect.Signature.empty
        )
        fields = [_field(parameter.name, hints[parameter.name], parameter.default, where) for parameter in parameters]
        self.call_type = self._struct(fields)
        given = [(*field[:2], msgspec.UNSET)[: len(field)] for field in fields]
        self.sent_type = self._struct(given) if marked.is_query else self.call_type
        """The struct type in which a caller sends the arguments. For a query, it omits those that the caller did not
        pass.

        A newer release can therefore add an optional query parameter without listing it in ``new_in``. Older nodes
        refuse only the calls that pass it.
        """

    def _struct(self, fields: Sequence[Any]) -> Any:
        return msgspec.defstruct(
            self.name,
            fields,
            bases=(MethodCall,),
            tag=self.name,
            kw_only=self._has_keywords,
            frozen=True,
            rename={"type": "type_"} if "type" in self.parameters else None,
        )

    def call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> MethodCall:
        """Return a struct that represents a call of this method with these arguments. Raises: TypeError, as Python does
        for wrong arguments."""
        made: MethodCall
        if not self._has_keywords:
            with suppress(TypeError):  # on failure, bind() below raises a clearer error
                made = self.sent_type(*args, **kwargs)
                return made
        try:
            given = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None
        made = self.sent_type(**given)
        return made

    def run(self, instance: Any, call: MethodCall) -> Any:
        """Call the method on ``instance`` with the arguments in ``call``. Its exceptions propagate."""
        if self._has_keywords:
            return self.function(instance, **{name: getattr(call, name) for name in self.parameters})
        return self.function(instance, *msgspec.structs.astuple(call))


class Marked(Protocol):
    """A method with ``@command`` or ``@query``."""

    function: Any
    is_query: bool
    frees_space: bool


class Schema:
    """The types of one replicated class. Raises: ConfigError for what cannot be replicated."""

    def __init__(
        self,
        owner: type,
        methods: Mapping[str, Marked],
        *,
        name: str,
        new_in: Mapping[int, Sequence[Any]],
        oldest_level: int,
        names: Mapping[str, Any],
    ) -> None:
        """``names``: additional names, besides the module's, for resolving annotations."""
        self.owner = owner
        self.name = name
        self.oldest_level = oldest_level
        self.methods = {key: Method(owner.__name__, key, each, names) for key, each in methods.items()}
        self.commands = {key: self.methods[key] for key, each in methods.items() if not each.is_query}
        self.queries = {key: self.methods[key] for key, each in methods.items() if each.is_query}
        self.attributes = {each.name: each for each in _attributes(owner, names)}
        self.state_type: Any = msgspec.defstruct(
            "state",
            [_field(each.name, each.type, each.initial, owner.__name__) for each in self.attributes.values()],
            bases=(_Attributes,),
            kw_only=True,
        )
        results = [(key, method.result_type, None) for key, method in self.commands.items()]
        self.result_type: Any = msgspec.defstruct("results", results, bases=(_Attributes,))
        self.given_new_in = new_in
        self.new_in = {level: list(self._additions(parts)) for level, parts in new_in.items()}
        for method in self.methods.values():
            method.call_type.__machine__ = method.sent_type.__machine__ = name
        for method in self.methods.values() if new_in else ():
            method.call_type.__levels__ = method.sent_type.__levels__ = lambda: self._levels
        self.has_post_init = any(each.shape.has_post_init for each in self.attributes.values())
        self.code_hash = _code_hash(owner, methods)
        declared = _hints(owner, owner.__name__, names)
        others = {key: each for part in reversed(owner.__mro__) for key, each in vars(part).items()}
        others = {key: each for key, each in others.items() if key not in declared and not key.startswith("__")}
        self.descriptors: dict[str, Any] = {
            **self.attributes,
            **{key: Constant(key, each) for key, each in others.items() if Constant.is_needed(each)},
            **{key: Cached(key, each) for key, each in others.items() if isinstance(each, cached_property)},
        }
        functions = [each.fget if isinstance(each, property) else each for each in others.values()]
        self.cache_clearers = [each.cache_clear for each in functions if isinstance(each, _CACHED_FUNCTION)]
        """The ``cache_clear`` functions of all methods that use ``functools.cache``."""

    @cached_property
    def _levels(self) -> Levels:
        return Levels(self.name, {}, self.new_in)

    @property
    def command_type(self) -> Any:
        """The union of the argument structs of all commands. Raises: ConfigError if there is no command."""
        if not self.commands:
            raise _refused(f"{self.owner.__name__} has no command", "mark the methods that change its state: @command")
        return reduce(or_, [method.call_type for method in self.commands.values()])

    @property
    def query_type(self) -> Any:
        return reduce(or_, [method.call_type for method in self.queries.values()]) if self.queries else None

    def _additions(self, parts: Sequence[Any]) -> Iterator[Any]:
        """Resolve the additions that a class declares for one of its versions in ``new_in``. Strings such as
        ``"rename"`` (a command) or ``"add.note"`` (a parameter) become the generated types and fields that they refer
        to."""
        for part in parts:
            if not isinstance(part, str):
                yield part
                continue
            method, _, parameter = part.partition(".")
            if part in self.attributes:
                yield self.state_type, part
            elif part in self.commands:
                yield self.commands[part].call_type
                yield self.result_type, part
            elif method in self.commands and parameter in self.commands[method].parameters:
                yield self.commands[method].call_type, parameter
            # Queries never enter the log, so a new query need not be tied to a version of the class.
            elif method not in self.queries:
                raise _refused(
                    f"new_in of {self.owner.__name__} names {part!r}, which is no command, parameter or attribute",
                    'write it like new_in={2: ["rename", "add.note", "prices"]}',
                )

    def hidden_at(self, level: int) -> set[str]:
        """Return the names of the attributes that were added after version ``level`` (a feature level) of the class."""
        return {
            part
            for since, parts in self.given_new_in.items()
            if since > level
            for part in parts
            if part in self.attributes
        }

    def exception(self, refusal: CommandRejected) -> Exception | None:
        """Rebuild the exception that a method raised, from the class name and message in ``refusal``. Return None if
        this process has no such exception class or cannot format the rebuilt exception."""
        kind = _named(self.owner, refusal.raised or "")
        if kind is None:
            return None
        error = kind.__new__(kind)
        error.args = (refusal.message.removeprefix(f"{refusal.raised}: "),)
        try:
            str(error)
        except Exception:  # its __str__ needs attributes that the rebuilt exception lacks
            return None
        return error


@cache
def _named(owner: Any, name: str) -> type[Exception] | None:
    """Find the exception class called ``name``. Search the class ``owner`` and its bases, the globals and closures of
    their methods, and the builtins."""
    namespaces: list[Mapping[str, Any]] = []
    for part in owner.__mro__[:-1]:
        namespaces.append(vars(part))
        for each in vars(part).values():
            function = getattr(each, "function", each)
            if inspect.isfunction(function):
                namespaces += [function.__globals__, inspect.getclosurevars(function).nonlocals]
    found = (names[name] for names in (*namespaces, vars(builtins)) if name in names)
    return next((each for each in found if isinstance(each, type) and issubclass(each, Exception)), None)


_CACHED_FUNCTION: Any = type(_named)


def _code_hash(owner: type, methods: Mapping[str, Marked]) -> int:
    """Return a hash of the source files that define the class and its bases. If a source file is unavailable, the
    bytecode of the commands and queries is hashed in its place."""
    found = crc32(owner.__qualname__.encode())
    for part in owner.__mro__:
        if part.__module__.partition(".")[0] not in ("raftkit_core", *sys.stdlib_module_names):
            try:
                source = Path(sys.modules[part.__module__].__file__ or "").read_bytes()
            except (KeyError, AttributeError, OSError):
                source = b"".join(_bytecode(each.function.__code__) for each in methods.values())
            found = crc32(source, found)
    return found


def _bytecode(code: CodeType) -> bytes:
    inner = b"".join(_bytecode(each) for each in code.co_consts if isinstance(each, CodeType))
    return (
        code.co_code
        + ascii([code.co_names, *(each for each in code.co_consts if type(each) in PLAIN)]).encode()
        + inner
    )


def _hints(thing: Any, where: str, names: Mapping[str, Any]) -> dict[str, Any]:
    try:
        return get_type_hints(thing, localns=dict(names), include_extras=True)
    except NameError as error:
        raise _refused(
            f"a type of {where} is not known: {error}", "import it in the module, not below TYPE_CHECKING"
        ) from error


def _attributes(owner: type, names: Mapping[str, Any]) -> Iterator[Attribute]:
    for name, type_ in _hints(owner, owner.__name__, names).items():
        if typing.get_origin(type_) is ClassVar or type_ is ClassVar:
            continue
        where = f"{owner.__name__}.{name}"
        _check(type_, where)
        given = getattr(owner, name, inspect.Parameter.empty)
        initial = given.initial if isinstance(given, Attribute) else given
        yield Attribute(name, type_, _empty(type_, where) if initial is inspect.Parameter.empty else initial)


def _empty(type_: Any, where: str) -> Any:
    """Return the empty value of ``type_``, for an attribute declared without an initial value. Raises: ConfigError if
    the type has no empty value."""
    members = members_of(type_info(type_))
    info = members[0] if len(members) == 1 else None
    if any(type(member).__name__ == "NoneType" for member in members):
        return None
    kind = _EMPTY.get(type(members[0]).__name__)
    if kind is not None and len(members) == 1:
        return kind()
    if isinstance(info, StructType) and not any(field.required for field in info.fields):
        return info.cls()
    raise _refused(f"{where} has no value to begin with", f"write {where.rpartition('.')[2]}: … = …")


_EMPTY: dict[str, Callable[[], Any]] = {
    "BoolType": bool,
    "IntType": int,
    "FloatType": float,
    "StrType": str,
    "BytesType": bytes,
    "ListType": list,
    "SetType": set,
    "DictType": dict,
    "VarTupleType": tuple,
    "FrozenSetType": frozenset,
}


def _field(name: str, type_: Any, default: Any, where: str) -> tuple[Any, ...]:
    if default is inspect.Parameter.empty:
        return name, type_
    if isinstance(default, dataclasses.Field | type(msgspec.field())):
        raise _refused(f"{where}: {name} cannot be a field(…)", "write the value itself, such as []: it is copied")
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(default), type=type_)
    except ENCODING_ERRORS as error:
        raise _refused(f"{where}: {name} cannot be {default!r}: {error}", "give it a value of its type") from error
    if not is_immutable(type_info(type(default))):
        return name, type_, msgspec.field(default_factory=partial(copy.deepcopy, default))
    return name, type_, default


def _check(type_: Any, where: str) -> None:
    """Raises: ConfigError if msgspec cannot encode the type, or not read it back."""
    try:
        unknown = next((each.cls for each in types_in(type_info(type_)) if isinstance(each, CustomType)), None)
        msgspec.msgpack.Decoder(type_)
    except (TypeError, NameError) as error:
        raise _refused(f"{where} cannot be replicated: {error}", _TYPES) from error
    if unknown is not None:
        raise _refused(f"{where} cannot be replicated: msgspec does not know {unknown.__name__}", _TYPES)


_TYPES = "use int, str, list, dict …, a msgspec.Struct or a dataclass"


def _refused(message: str, hint: str) -> ConfigError:
    return ConfigError(message, hint=hint)


__all__ = ["MethodCall", "encode_call", "query_as_json"]
