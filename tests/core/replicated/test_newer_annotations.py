"""Type parameters, aliases and deferred annotations are honoured, or refused with the way on."""

import builtins
import functools
import sys
from collections import deque
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import date, time
from decimal import Decimal
from enum import StrEnum
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, TypedDict

import pydantic
import pytest
from pydantic import BaseModel

from raftkit_core import Part, Replicated, command, query
from raftkit_core.errors import CommandRejected, ConfigError
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing import rehearse

frozendict = getattr(builtins, "frozendict", None)
needs_frozendict = pytest.mark.skipif(sys.version_info < (3, 15), reason="not applicable: frozendict is new in 3.15")

type Swapped[V, K] = dict[K, V]
type Either[L, R] = R | L
type Unused[T, S] = list[T]
type Row[*Ts] = tuple[*Ts]


class Page[T = Decimal](pydantic.BaseModel):
    value: T


@dataclass
class Amount[T = Decimal]:
    value: T


@dataclass
class Untyped[T = Any]:
    value: T


@dataclass
class Order:
    price: Amount


class Table[T = Decimal](Replicated):
    rows: list[T]

    @command
    def triple(self, value: T) -> str:
        self.rows.append(value)
        return repr(self.rows[0] * 3)


def holder_of(annotation):
    class Shop(Replicated):
        held: annotation | None

    return Shop


@pytest.mark.parametrize("base", [Table, Table[Decimal]])
def test_a_generic_base_has_its_argument_or_its_default(base):
    class Prices(base):
        pass

    assert rehearse(Prices).triple(Decimal(15)).result() == "Decimal('45')"


def test_a_part_has_its_default():
    class Shelf[T = Decimal](Table[T], Part):
        pass

    class Shop(Replicated):
        shelf: Shelf

    assert rehearse(Shop).shelf.triple(Decimal(15)).result() == "Decimal('45')"


def test_a_generic_class_with_a_default_does_not_run_by_itself():
    with pytest.raises(ConfigError, match="default of the type parameter T of Table") as refused:
        rehearse(Table)
    assert refused.value.hint.startswith("run a subclass of Table[…]")


@pytest.mark.parametrize(
    ("annotation", "remedy", "untyped"),
    [
        (Amount, "Amount[…]", "make that default Any"),
        (list[Order], "Amount[…]", "make that default Any"),
        (Swapped[Decimal, str], "Swapped[K, V]", "write dict[Decimal, str]"),
        (dict[str, deque[Unused[int, str]]], "remove the unused", "write list[int]"),
    ],
)
def test_an_annotation_that_would_be_lost_is_refused(annotation, remedy, untyped):
    with pytest.raises(ConfigError) as refused:
        holder_of(annotation)
    assert remedy in refused.value.hint.partition(";")[0]
    assert f"{untyped} instead" in refused.value.hint


def test_an_unpacked_tuple_is_refused():
    with pytest.raises(ConfigError):
        holder_of(tuple[int, *tuple[str, ...]])


@pytest.mark.parametrize(
    "annotation", [Amount[Decimal], Amount[Any], Untyped, Page, Swapped[str, str], Either[int, str], Row[int, str]]
)
def test_others_are_not(annotation):
    assert holder_of(annotation).__raftkit__.attributes.keys() == {"held"}


@needs_frozendict
def test_a_frozendict_is_refused_only_where_it_would_lose_its_types():
    for kept in frozendict[str, Decimal], tuple[Path, frozendict[str, int]], tuple[Path, frozendict[Any, Any]]:
        holder_of(kept)
    for lost in frozendict[str, Path], tuple[Path, frozendict[str, Decimal]]:
        with pytest.raises(ConfigError, match="would lose its types"):
            holder_of(lost)


@needs_frozendict
def test_a_list_in_a_frozendict_is_guarded():
    class Shop(Replicated):
        SIZES = frozendict(bolt=[1])
        held: frozendict[str, list[int]] = frozendict(bolt=[1])

        @command
        def change_constant(self) -> None:
            self.SIZES["bolt"].append(2)

        @command
        def add(self, fails: bool) -> None:
            self.held["bolt"].append(2)
            if fails:
                raise ValueError

        @query
        def sizes(self) -> list[list[int]]:
            return [self.SIZES["bolt"], self.held["bolt"]]

    shop = rehearse(Shop)
    with pytest.raises((CommandRejected, TypeError), match="SIZES"):
        shop.change_constant().result()
    with pytest.raises(ValueError):  # noqa: PT011
        shop.add(True).result()
    shop.add(False).result()
    assert shop.sizes().result() == [[1], [1, 2]]


def test_a_member_that_is_named_like_a_type_hides_it_from_no_annotation():
    class Alarm(Replicated):
        files: dict[str, bytes]
        rings_at: list[time]
        days: set[date]
        bytes: int = 0
        time: float | None = None

        @staticmethod
        def set() -> None: ...

        @functools.cache  # noqa: B019
        def date(self) -> None: ...

        @command
        def add(self, at: time, day: date) -> str:
            return repr([at, day, self.bytes, self.time])

    assert rehearse(Alarm).add(time(12), date(2020, 1, 2)).result() == repr([time(12), date(2020, 1, 2), 0, None])


def test_the_member_of_a_mixin_that_hides_a_type_is_named():
    class Listed:
        names: list[str]

        @query
        def list(self) -> int:
            return len(self.names)

    class Qualified:
        names: builtins.list[str]

        @command
        def list(self, more: "list[str]" = []) -> int:  # noqa: B006, UP037
            return len(self.names)

    with pytest.raises(ConfigError, match=r"Listed\.list hides the type list"):
        type("Guests", (Listed, Replicated), {})
    assert rehearse(type("Guests", (Qualified, Replicated), {})).list().result() == 0


def test_a_typed_dict_keeps_the_type_that_it_gives_its_base_and_its_stored_types():
    class Located[T](TypedDict):
        place: T

    class File(Located[PurePosixPath]):
        note: Any

    class App(Replicated, name="app/1"):
        files: list[File]

        @command
        def add(self, file: File) -> File:
            self.files.append(file)
            return self.files[-1]

    app, path = rehearse(App), PurePosixPath("a/b")
    assert app.add(File(place=path, note=1)).result() == {"place": path, "note": 1}
    with pytest.raises(TypeError, match="where Any is declared"):
        app.add(File(place=path, note=path))
    assert "files:list[].place:any" in machine_type(App)().stored_types, "as 0.1.24 has recorded it"


class Price(BaseModel):
    value: Decimal


def store_of(kind):
    class Store(Replicated, name="store/1"):
        items: list[kind]

        @command
        def add(self, item: kind) -> kind:
            self.items.append(item)
            return self.items[-1]

    return rehearse(Store)


def test_beside_a_model_the_type_of_a_typed_dicts_base_would_be_lost():
    class Valued[T](TypedDict):
        value: T

    class Row(Valued[Decimal]):
        price: Price

    class Sheet(BaseModel):
        row: Row

    row = Row(value=Decimal("1.5"), price=Price(value=1))
    for kind, value in (Row, row), (Sheet, Sheet(row=row)):
        with pytest.raises(TypeError, match="where Any is declared"):
            store_of(kind).add(value)


def test_any_in_one_model_of_a_union_says_nothing_about_the_others():
    class Note(BaseModel):
        value: Any

    class Lines(BaseModel):
        lines: list[Note] | list[Price]

    price = Price(value="1.5")
    assert store_of(Note | Price).add(price).result() == price
    assert store_of(Lines).add(Lines(lines=[price, price])).result().lines == [price, price]
    with pytest.raises(TypeError, match="where Any is declared"):
        store_of(Note | Price).add(Note(value=Decimal("1.5")))


def test_a_validator_may_give_an_untyped_value_its_class_beside_sets_and_text_enums():
    class Size(StrEnum):
        SMALL = "small"

    class Article(BaseModel):
        price: Annotated[Any, pydantic.BeforeValidator(Decimal)]
        tags: set[str]
        extra: dict[str, Any]
        sold: int = 0

    class Shop(Replicated, name="shop/1"):
        articles: dict[int, Article]

        @command
        def add(self, article: Article) -> None:
            self.articles[1] = article

        @command
        def sell(self) -> Article:
            self.articles[1].sold += 1
            return self.articles[1]

    shop = rehearse(Shop)
    shop.add(Article(price="1.5", tags={"new"}, extra={"size": Size.SMALL})).result()
    assert shop.sell().result() == Article(price="1.5", tags={"new"}, extra={"size": "small"}, sold=1)


def test_any_in_a_union_takes_a_record_that_is_no_model():
    with pytest.raises(TypeError, match="where Any is declared"):
        store_of(Amount[Decimal] | Any).add(Amount(Decimal("1.5")))


def test_an_alias_of_a_generic_model_keeps_its_argument():
    type Paged[T] = Page[T]

    page = Page[Decimal](value="1.5")
    assert store_of(Paged[Decimal]).add(page).result() == page


@pytest.mark.parametrize(
    "default", [set[int], tuple[int, ...] | None, list[deque[str]], Price, list[Price], list[Decimal]]
)
def test_a_model_may_not_rely_on_a_default_that_would_come_back_as_plain_data(default):
    class Holder[T = default](BaseModel):
        held: T

    def with_attribute(kind):
        class App(Replicated, name="app/1"):
            holders: list[kind]

            @command
            def clear(self) -> None:
                self.holders.clear()

        return machine_type(App)

    with_attribute(Holder[default])
    with nullcontext() if default == list[Decimal] else pytest.raises(ConfigError, match=r"write Holder\["):
        with_attribute(Holder)


@needs_frozendict
def test_any_in_a_frozendict_refuses_what_would_lose_its_type():
    class Notes(Replicated):
        @command
        def note(self, values: frozendict[str, Any]) -> int:
            return len(values)

    assert rehearse(Notes).note(frozendict(price=1.5)) == 1
    with pytest.raises(TypeError, match="Decimal would lose its type"):
        rehearse(Notes).note(frozendict(price=Decimal(1)))


def test_a_decorated_method_may_be_named_like_a_type():
    def logged(method):
        @functools.wraps(method)
        def wrapper(*args, **kwargs):
            return method(*args, **kwargs)

        return wrapper

    class Names(Replicated):
        @command
        @logged
        def list(self, names: list[str]) -> list[str]:
            return sorted(names)

    assert rehearse(Names).list(["b", "a"]).result() == ["a", "b"]
