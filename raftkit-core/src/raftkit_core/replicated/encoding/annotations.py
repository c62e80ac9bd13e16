"""Takes type annotations apart, and replaces the type variables and the unions of models in them."""

import inspect
import re
from annotationlib import type_repr
from collections.abc import Iterator, Mapping
from functools import reduce
from operator import is_, or_
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Generic,
    NoDefault,
    NotRequired,
    Protocol,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.encoding import models

NO_RECURSION = "declare Any for JSON data, or a dataclass that refers to itself for a tree"


def unwrapped(annotation: Any) -> tuple[Any, list[Any]]:
    """Return the type inside ``Annotated``, ``NewType``, ``Final`` and type aliases, and the metadata around it."""
    *outer, inner = layers_of(annotation)
    wrappers = (each for each in reversed(outer) if get_origin(each) is Annotated)
    return inner, [metadata for each in wrappers for metadata in get_args(each)[1:]]


def layers_of(annotation: Any) -> Iterator[Any]:
    """Yield ``annotation``, and what is left of it after each step of :func:`unwrapped`."""
    while True:
        yield annotation
        origin, arguments = get_origin(annotation), get_args(annotation)
        if origin in (Annotated, Final, Required, NotRequired):
            annotation = arguments[0]
        elif hasattr(annotation, "__supertype__"):
            annotation = annotation.__supertype__
        elif type(alias := origin or annotation).__name__ == "TypeAliasType":
            annotation = substituted(alias.__value__, dict(zip(alias.__type_params__, arguments, strict=False)))
        else:
            return


def shown(annotation: Any) -> str:
    """Spell ``annotation`` for a message, without the modules of its classes."""
    return re.sub(r"(?:\w+\.|<locals>\.)+(?=\w)", "", type_repr(annotation))


def untyped_value(variable: Any) -> Any:
    """Return the type that msgspec reads for a type variable that has no value."""
    return getattr(variable, "__bound__", None) or Any


def without_variables(annotation: Any) -> Any:
    """Return ``Box[Any]`` for ``Box`` or ``Box[T]``."""
    return annotation[tuple(map(untyped_value, annotation.__parameters__))]


def class_of(annotation: Any) -> Any:
    """Return ``deque`` for ``deque[int]``; a class without arguments is returned as it is."""
    return get_origin(annotation) or annotation


def substituted(annotation: Any, variables: Mapping[Any, Any]) -> Any:
    """Return ``annotation`` with each of the type ``variables`` replaced by its value."""
    if isinstance(annotation, TypeVar):
        return variables.get(annotation, annotation)
    if not variables:
        return annotation
    if get_origin(annotation) is not None:
        parameters = getattr(annotation, "__parameters__", ())
    else:  # Model[T] of pydantic is a class
        parameters = models.type_variables(annotation)
    return annotation[tuple(variables.get(each, each) for each in parameters)] if parameters else annotation


def variables_by_class(annotation: Any, *, with_defaults: bool = False) -> dict[type, dict[Any, Any]]:
    """Return the values of the type variables of a class and of each of its bases. For ``Box[int]``, the entry of
    ``Box`` is ``{T: int}``. With ``with_defaults``, a base that lacks an argument gets its default."""

    def walk(annotation: Any) -> Iterator[tuple[type, dict[Any, Any]]]:
        kind = class_of(annotation)
        if isinstance(kind, type):
            variables = dict(zip(vars(kind).get("__parameters__", ()), get_args(annotation), strict=False))
            for base in vars(kind).get("__orig_bases__", kind.__bases__):
                if class_of(base) not in (Generic, Protocol):
                    yield from walk(substituted(with_default_arguments(base) if with_defaults else base, variables))
            yield kind, variables

    return dict(walk(annotation))


def with_default_arguments(annotation: Any) -> Any:
    """Return ``Box[int]`` for ``Box``, if that is declared as ``class Box[T = int]``. In ``Pair[int]``, Python has
    filled in the default of ``class Pair[A, B = A]`` as ``A``; that becomes ``int`` too."""
    kind, arguments = class_of(annotation), get_args(annotation)
    parameters = vars(kind).get("__parameters__", ()) if isinstance(kind, type) and Generic in kind.__mro__ else ()
    if not all(isinstance(each, TypeVar) for each in parameters) or not any(each.has_default() for each in parameters):
        return annotation
    values: dict[Any, Any] = {}
    for at, each in enumerate(parameters):
        given = arguments[at] if arguments else NoDefault
        if each.has_default() and (given is NoDefault or given is each.__default__):
            given = substituted(each.__default__, values)
        values[each] = untyped_value(each) if given is NoDefault else given
    return annotation if arguments == tuple(values.values()) else kind[tuple(values.values())]


def declaring_class(kind: type, name: str) -> type:
    """Return the class or base class of ``kind`` whose annotation of ``name`` is in force."""
    return next((each for each in kind.__mro__ if name in inspect.get_annotations(each)), kind)


def field_annotations(annotation: Any) -> dict[str, Any]:
    """Return the annotations of the fields of a class, which may be generic, with its type variables replaced."""
    kind, variables = class_of(annotation), variables_by_class(annotation)
    return {
        name: substituted(each, variables.get(declaring_class(kind, name), {}))
        for name, each in get_type_hints(kind, include_extras=True).items()
    }


def inherited_annotations(annotation: Any) -> dict[str, Any]:
    """As :func:`field_annotations`, for a ``TypedDict``, which has the fields of its bases but not their classes."""
    found: dict[str, Any] = {}
    for kind, variables in variables_by_class(annotation).items():  # bases come first
        for name, each in get_type_hints(kind, include_extras=True).items():
            found.setdefault(name, substituted(each, variables))
    return found


def with_model_unions(annotation: Any) -> Any:
    """Replace each union of models in ``annotation`` by a class that stands for it. Raises: ConfigError for a
    recursive alias."""
    try:
        return _with_model_unions(annotation)
    except RecursionError:
        _check_aliases(annotation)
        raise


def _check_aliases(annotation: Any, within: tuple[Any, ...] = ()) -> None:
    """Raises: ConfigError if a type alias in ``annotation`` contains itself."""
    if type(alias := class_of(annotation)).__name__ == "TypeAliasType":
        if alias in within:
            raise ConfigError(
                f"the type alias {alias.__name__} contains itself, which a replicated class does not support",
                hint=NO_RECURSION,
            ) from None
        _check_aliases(alias.__value__, (*within, alias))
    for each in get_args(annotation):
        _check_aliases(each, within)


def _with_model_unions(annotation: Any) -> Any:
    inner = unwrapped(annotation)[0]
    origin = get_origin(inner)
    arguments = get_args(inner)
    if origin in (Union, UnionType):
        members = [each for member in arguments for each in _members(member)]
        others = tuple(each for each in members if each is not NoneType)
        if len(others) > 1 and all(map(models.is_model, others)):
            return models.union_of(others) | None if NoneType in members else models.union_of(others)
    replaced = tuple(map(_with_model_unions, arguments))
    if all(map(is_, arguments, replaced, strict=False)):
        return annotation
    found = reduce(or_, replaced) if origin in (Union, UnionType) else origin[replaced]
    return Annotated[found, *metadata] if (metadata := unwrapped(annotation)[1]) else found


def _members(annotation: Any) -> list[Any]:
    inner = unwrapped(annotation)[0]
    is_union = get_origin(inner) in (Union, UnionType)
    return [each for member in get_args(inner) for each in _members(member)] if is_union else [inner]
