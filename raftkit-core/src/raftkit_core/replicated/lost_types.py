"""Refuses annotations that Python accepts, and of which the encoding would lose a part without any error."""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterator, Mapping, MutableSet, Set
from contextlib import suppress
from typing import (
    Any,
    ClassVar,
    Generic,
    Literal,
    TypeAlias,
    TypeAliasType,
    TypeVar,
    Unpack,
    get_args,
    get_origin,
    is_typeddict,
)

from msgspec import inspect

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.encoding import models
from raftkit_core.replicated.encoding.annotations import (
    class_of,
    field_annotations,
    layers_of,
    shown,
    substituted,
    untyped_value,
    variables_by_class,
    with_default_arguments,
    without_variables,
)
from raftkit_core.replicated.encoding.datatypes import FROZEN_DICTS, cached, contains, type_info, types_in
from raftkit_core.replicated.encoding.records import has_fields, record_type

_KEPT_UNTYPED = (str, int, float, bool, bytes, None, type(None), Any)
"""A value of these types is read back as it was written, even if its type is not known."""
_STORED_AS_PLAIN = (set, frozenset, tuple, deque, OrderedDict, defaultdict, Counter, Set, MutableSet, *FROZEN_DICTS)
_Problem: TypeAlias = tuple[str, str, str]
"""What would be lost, what to write, and what to write so that stored data opens unchanged."""


def check_annotations(owner: type, annotations: Mapping[str, Any], free: Collection[Any]) -> None:
    """``free`` has the type parameters to which a subclass or a holder will give values. Raises: ConfigError."""
    for name, annotation in annotations.items():
        for each, is_in_model in _annotations_in(annotation):
            if isinstance(each, TypeVar):
                problem = None if each in free else _unused_default(each, owner, annotation)
            else:
                problem = _unpacked(each) or _dependent_default(each) or _frozen_dict(each, annotation)
                problem = problem or (None if is_in_model else _misread_alias(each))
            if problem is not None:
                what, remedy, untyped = problem
                hint = f"{remedy}; to read data of 0.1.24 or earlier as before, {untyped} instead"
                raise ConfigError(f"{owner.__name__}.{name} cannot be replicated: {what}", hint=hint)


def _unused_default(annotation: TypeVar, owner: type, whole: Any) -> _Problem | None:
    if not annotation.has_default():
        return None
    default, untyped = shown(annotation.__default__), shown(untyped_value(annotation))
    if default == untyped or (annotation.__default__ in _KEPT_UNTYPED and annotation.__bound__ is None):
        return None
    classes = [class_of(each) for each, _ in _annotations_in(whole)]
    generic = next((each for each in classes if annotation in _parameters_of(each)), owner)
    if models.is_model(generic) and not _looks_plain(annotation.__default__):  # pydantic uses the default
        return None
    remedy = "run a subclass of" if generic is owner else "write"
    return (
        f"its values would not be read back as {default}, the default of the type parameter {annotation.__name__} of"
        f" {generic.__name__}",
        f"{remedy} {generic.__name__}[…] with all its arguments, such as {default}",
        f"make that default {untyped}",
    )


def _looks_plain(annotation: Any) -> bool:
    """Whether the type has a model, set, tuple or the like outside any record. Such a value is stored as a list or
    dict, and may be read back as one."""
    found = [annotation]
    for each in found:  # it grows
        if is_typeddict(kind := class_of(each)) or not (models.is_model(kind) or has_fields(kind)):
            found += [inner for inner in _directly_in(each) if inner not in found]
    return any(kind in _STORED_AS_PLAIN or models.is_model(kind) for kind in map(class_of, found))


def _parameters_of(kind: Any) -> tuple[Any, ...]:
    found = getattr(kind, "__parameters__", ())
    return models.type_variables(kind) or (found if isinstance(found, tuple) else ())


def _dependent_default(annotation: Any) -> _Problem | None:
    if not get_args(annotation) or (complete := with_default_arguments(annotation)) is annotation:
        return None
    return (
        f"in {shown(annotation)}, the default that names another type parameter would be lost",
        f"write {shown(complete)}",
        f"write {shown(without_variables(annotation))}",
    )


def _unpacked(annotation: Any) -> _Problem | None:
    if getattr(annotation, "__unpacked__", False) is not True and get_origin(annotation) is not Unpack:
        return None
    return f"{shown(annotation)} would be read as one item", "use a list, or a tuple within the tuple", "remove the *"


def _misread_alias(annotation: Any) -> _Problem | None:
    """msgspec gives the arguments to the parameters in the order in which the value of the alias uses them."""
    alias, arguments = get_origin(annotation), get_args(annotation)
    if not isinstance(alias, TypeAliasType):
        return None
    if isinstance(alias.__value__, TypeVar):
        return f"the type alias {alias.__name__} is only its parameter", "write that type itself", "write it so"
    used = getattr(alias.__value__, "__parameters__", ())
    if len(used) < len(arguments) and all(isinstance(each, TypeVar) for each in used) and not _has_code(annotation):
        what = f"the type alias {alias.__name__} does not use all its parameters"
        return what, "remove the unused ones", f"write {shown(list(layers_of(annotation))[1])}"
    if len(used) != len(arguments) or alias.__value__[arguments] == list(layers_of(annotation))[1]:
        return None
    return (
        f"the type alias {alias.__name__} uses its parameters in another order than it declares them",
        f"declare them as {alias.__name__}[{', '.join(each.__name__ for each in used)}], and adapt its uses",
        f"write {shown(alias.__value__[arguments])}",
    )


def _has_code(annotation: Any) -> bool:
    """Whether the type has a model or another record with code, which raftkit reads without msgspec."""
    classes = [class_of(each) for each, _ in _annotations_in(annotation)]
    records = [record_type(each) for each in classes if isinstance(each, type)]
    return any(record is not None and record.has_code for record in records)


def _frozen_dict(annotation: Any, whole: Any) -> _Problem | None:
    if class_of(annotation) not in FROZEN_DICTS or all(each in _KEPT_UNTYPED for each in get_args(annotation)):
        return None
    is_described_by_msgspec = not contains(inspect.type_info(whole), inspect.CustomType)
    infos = (each for each in types_in(type_info(whole)) if isinstance(each, inspect.FrozenDictType))
    if is_described_by_msgspec or not any(each.key_type == each.value_type == inspect.AnyType() for each in infos):
        return None
    return (
        f"a {shown(annotation)} would lose its types, because the same record, attribute or method has a pydantic"
        " model, a path, or a class of the module collections",
        "use a dict",
        "write frozendict[Any, Any]",
    )


@cached
def _annotations_in(root: Any) -> list[tuple[Any, bool]]:
    """Return ``root`` and all annotations in it, also in aliases and records, each with whether it is in a model."""
    found: list[tuple[Any, bool]] = [(root, False)]
    for annotation, is_in_model in found:  # it grows
        is_inside = is_in_model or models.is_model(annotation)
        found += [(each, is_inside) for each in _directly_in(annotation) if (each, is_inside) not in found]
    return found


def _directly_in(annotation: Any) -> Iterator[Any]:
    _, *inner = layers_of(annotation)
    kind = class_of(annotation)
    if inner:
        yield inner[0]
    elif isinstance(annotation, TypeVar):
        yield untyped_value(annotation)
    elif isinstance(kind, models.ModelUnion):
        yield from kind.members
    elif models.is_model(kind):
        yield from (each.annotation for each in models.fields_of(kind).values())
    elif kind not in (Literal, ClassVar):
        yield from get_args(annotation)
        if has_fields(kind):
            bases = (each for each in vars(kind).get("__orig_bases__", ()) if get_origin(each) not in (None, Generic))
            yield from (substituted(each, variables_by_class(annotation)[kind]) for each in bases)
            with suppress(NameError):  # in an annotation that is not stored
                yield from field_annotations(annotation).values()
