"""Every place in which a type can have a ``Decimal``, with its JSON. ``N`` stands for the number in that place, and
``0.50`` is a float. Released versions import this module too."""

import enum
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from types import new_class
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import msgspec
from pydantic import BaseModel, Field, RootModel, create_model, model_validator

from raftkit_core import Replicated, command, query

T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    item: T


class ModelBox(BaseModel, Generic[T]):
    item: T


def struct(name, kind, **options):
    return msgspec.defstruct(name, [("weight", float), ("item", kind)], **options)


def tagged(kind, **options):
    return struct("First", float, tag="a", **options) | struct("Second", kind, tag="b", **options)


def model(name, **fields):
    return create_model(name, **{key: (kind, ...) for key, kind in fields.items()})


CONTAINERS = {
    "optional": (lambda kind: kind | None, "N"),
    "annotated": (lambda kind: Annotated[kind, msgspec.Meta(description="a price")], "N"),
    "list": (lambda kind: list[kind], "[N, N]"),
    "sequence": (lambda kind: Sequence[kind], "[N]"),
    "tuple": (lambda kind: tuple[float, kind], "[0.50, N]"),
    "long_tuple": (lambda kind: tuple[kind, ...], "[N, N]"),
    "deque": (lambda kind: deque[kind], "[N]"),
    "bounded_deque": (lambda kind: deque[kind], '{"maxlen": 3, "items": [N, N]}'),
    "dict": (lambda kind: dict[str, kind], '{"type": N, "items": N}'),
    "mapping": (lambda kind: Mapping[str, kind], '{"a": N}'),
    "ordered_dict": (lambda kind: OrderedDict[str, kind], '{"a": N}'),
    "default_dict": (lambda kind: defaultdict[str, list[kind]], '{"a": [N]}'),
    "dataclass": (lambda kind: make_dataclass("Row", [("note", Any), ("type", kind)]), '{"note": 0.50, "type": N}'),
    "generic": (lambda kind: Box[kind], '{"item": N}'),
    "struct": (lambda kind: struct("Renamed", kind, rename="upper"), '{"WEIGHT": 0.50, "ITEM": N}'),
    "array_struct": (lambda kind: struct("Array", kind, array_like=True), "[0.50, N]"),
    "tagged": (tagged, '{"type": "b", "weight": 0.50, "item": N}'),
    "tagged_array": (lambda kind: tagged(kind, array_like=True), '["b", 0.50, N]'),
    "named_tuple": (lambda kind: NamedTuple("Pair", [("weight", float), ("item", kind)]), "[0.50, N]"),
    "typed_dict": (lambda kind: TypedDict("Typed", {"item": NotRequired[kind]}), '{"item": N}'),
    "model": (lambda kind: model("Model", weight=float, item=kind), '{"weight": 0.50, "item": N}'),
    "generic_model": (lambda kind: ModelBox[kind], '{"item": N}'),
    "root_model": (lambda kind: RootModel[kind], '{"root": N}'),
}
"""For each container, a function that puts a type into it, and its JSON."""


@dataclass
class Tree:
    price: Decimal
    children: "list[Tree]" = field(default_factory=list)


class ModelTree(BaseModel):
    price: Decimal
    children: "list[ModelTree]" = []


class Filled(BaseModel):
    price: Decimal
    currency: str

    @model_validator(mode="before")
    @classmethod
    def with_currency(cls, values):
        return {"currency": "EUR", **values}


class Kind(enum.StrEnum):
    A = "a"
    B = "b"


Prices = RootModel[list[Decimal]]
Priced = model("Priced", price=Decimal)
Weighed = model("Weighed", price=float)


def by_literal(first, second):
    return model("ByA", kind=Literal[first], price=float) | model("ByB", kind=Literal[second], price=Decimal)


def nested(outer, inner):
    (put_outer, outer_json), (put_inner, inner_json) = CONTAINERS[outer], CONTAINERS[inner]
    return put_outer(put_inner(Decimal)), outer_json.replace("N", inner_json)


PLACES = {
    "plain": (Decimal, "N"),
    **{f"in_{name}": (put(Decimal), json) for name, (put, json) in CONTAINERS.items()},
    "new_type": (NewType("Price", Decimal), "N"),
    "in_set": (set[Decimal], "[N]"),
    "in_frozenset": (frozenset[tuple[Decimal, int]], "[[N, 1]]"),
    "beside_counter": (tuple[Counter[str], Decimal], '[{"a": 1}, N]'),
    "or_int": (int | Decimal, "N"),
    "list_or_dict": (list[Decimal] | dict[str, float], "[N]"),
    "dict_or_list": (list[float] | dict[str, Decimal], '{"a": N}'),
    "record_or_list": (list[float] | Box[Decimal], '{"item": N}'),
    "deque_in_record": nested("dataclass", "deque"),
    "bounded_deque_in_record": nested("dataclass", "bounded_deque"),
    "bounded_deque_in_model": (model("Recent", item=deque[Decimal]), '{"item": {"maxlen": 3, "items": [N]}}'),
    "records_in_bounded_deque": nested("bounded_deque", "dataclass"),
    "mapping_in_record": nested("struct", "ordered_dict"),
    "recursive": (Tree, '{"price": N, "children": [{"price": N, "children": [{"price": N}]}]}'),
    "recursive_model": (ModelTree, '{"price": N, "children": [{"price": N, "children": [{"price": N}]}]}'),
    "constrained": (model("Positive", price=Annotated[Decimal, Field(gt=0)]), '{"price": N}'),
    "or_text": (model("OrText", item=Decimal | str), '{"item": N}'),
    "bare_root": (model("Bare", item=Prices), '{"item": [N]}'),
    "wrapped_root": (model("Wrapped", item=Prices), '{"item": {"root": [N]}}'),
    "filled_by_validator": (Filled, '{"price": N}'),
    "optional_filled_by_validator": (Filled | None, '{"price": N}'),
    "models_by_literal": (by_literal("a", "b"), '{"kind": "b", "price": N}'),
    "models_by_enum": (by_literal(Kind.A, Kind.B), '{"kind": "b", "price": N}'),
    "models_by_required_field": (model("Rated", price=float, rate=int) | Priced, '{"price": N}'),
    "models_by_further_field": (Weighed | model("Taxed", price=Decimal, tax=int), '{"price": N, "tax": 1}'),
    "models_in_model": (model("Order", item=by_literal("a", "b")), '{"item": {"kind": "b", "price": N}}'),
}


def class_with(places, **options):
    """A class with an attribute for each place, and methods that return the ``repr`` of their ``value``. Those whose
    names end in ``_typed`` also have a parameter ``type``."""
    members = {"__annotations__": {name: dict[str, kind] for name, (kind, _) in places.items()} | {"loaded": str}}
    for name, (kind, _) in places.items():
        for verb, mark in ("put", command), ("ask", query):

            def plain(self, value):
                return repr(value)

            def typed(self, type, value):
                return repr(value)

            plain.__annotations__ = {"value": kind, "return": str}
            typed.__annotations__ = {"type": str, **plain.__annotations__}
            members |= {f"{verb}_{name}": mark(plain), f"{verb}_{name}_typed": mark(typed)}

        def load(self, rows):
            self.loaded = repr(rows)

        load.__annotations__ = {"rows": list[kind], "return": None}
        members[f"load_{name}"] = command(load)
    members["__module__"] = __name__
    return new_class(
        "Places", (Replicated,), {"name": "places/1", "run_on": "all", **options}, lambda space: space.update(members)
    )
