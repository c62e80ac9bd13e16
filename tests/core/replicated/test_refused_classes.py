"""A class that cannot be replicated is refused when it is defined. The error names the cause and gives a hint."""

from __future__ import annotations

import dataclasses
import threading
import uuid
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec import UNSET

from raftkit_core import Part, Replicated, command, query
from raftkit_core.errors import ConfigError
from raftkit_core.replicated.machine import machine_type


def an_async_method() -> None:
    class Bank(Replicated):
        @command
        async def pay(self, amount: int) -> None: ...


def an_argument_without_a_type() -> None:
    class Bank(Replicated):
        @command
        def pay(self, amount) -> None: ...  # type: ignore[no-untyped-def]


def a_result_without_a_type() -> None:
    class Bank(Replicated):
        @query
        def total(self): ...  # type: ignore[no-untyped-def]


def any_number_of_arguments() -> None:
    class Bank(Replicated):
        @command
        def pay(self, *amounts: int) -> None: ...


def a_type_that_cannot_be_encoded() -> None:
    class Bank(Replicated):
        @command
        def pay(self, locks: list[threading.Thread]) -> None: ...


def types_that_cannot_be_told_apart() -> None:
    class Bank(Replicated):
        @command
        def pay(self, amount: dict[str, int] | dict[str, str]) -> None: ...


def state_that_cannot_be_encoded() -> None:
    class Bank(Replicated):
        thread: threading.Thread


def state_without_a_first_value() -> None:
    class Bank(Replicated):
        either: int | str


def a_first_value_of_another_type() -> None:
    class Bank(Replicated):
        total: int = "none"  # type: ignore[assignment]


def two_methods_of_one_name() -> None:
    class Bank(Replicated):
        @command
        def pay(self, amount: int) -> None: ...

        @query
        def pay(self) -> int: ...  # type: ignore[no-redef, empty-body]  # noqa: F811


def a_name_that_every_object_has() -> None:
    class Bank(Replicated):
        time_ms: int  # type: ignore[assignment]


def state_and_method_of_one_name() -> None:
    class Bank(Replicated):
        total: int

        @query
        def total(self) -> int: ...  # type: ignore[no-redef, empty-body]


def a_constructor() -> None:
    class Bank(Replicated):
        def __init__(self) -> None: ...


def a_type_only_for_type_checkers() -> None:
    class Bank(Replicated):
        @command
        def pay(self, amount: Decimal) -> None: ...  # type: ignore[name-defined]  # noqa: F821


def an_addition_that_does_not_exist() -> None:
    class Bank(Replicated, new_in={2: ["pay.note"]}):
        @command
        def pay(self, amount: int) -> None: ...


def a_property() -> None:
    class Bank(Replicated):
        @command
        @property
        def pay(self) -> int: ...  # type: ignore[empty-body]


def a_field_as_default_argument() -> None:
    class Bank(Replicated):
        @command
        def pay(self, names: list[str] = dataclasses.field(default_factory=list)) -> None: ...  # noqa: B008


def a_random_first_value() -> None:
    class Bank(Replicated):
        secret: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)


def an_unknown_type_in_a_deque() -> None:
    class Bank(Replicated):
        threads: dict[str, deque[threading.Thread]]


def a_subclass_of_deque() -> None:
    class Ring(deque[int]): ...

    class Bank(Replicated):
        ring: Ring


def a_defaultdict_without_a_default() -> None:
    class Bank(Replicated):
        owners: defaultdict[str, uuid.UUID]


def records_as_keys_of_a_counter() -> None:
    @dataclasses.dataclass(frozen=True)
    class Point:
        x: int

    class Bank(Replicated):
        visits: Counter[Point]


def a_path_in_a_union() -> None:
    class Bank(Replicated):
        place: Path | int = 0


def a_first_deque_of_another_type() -> None:
    class Bank(Replicated):
        amounts: deque[int] = deque(["none"])  # type: ignore[list-item]  # noqa: RUF012


def a_holder_as_attribute() -> None:
    class Branch(Replicated): ...

    class Bank(Replicated):
        branch: Branch


def parts_in_a_dict() -> None:
    class Branch(Part): ...

    class Bank(Replicated):
        branches: dict[str, Branch]


def a_part_with_a_value() -> None:
    class Branch(Part): ...

    class Bank(Replicated):
        branch: Branch = None  # type: ignore[assignment]


def a_part_with_levels() -> None:
    class Branch(Part, new_in={2: []}): ...

    class Bank(Replicated):
        branch: Branch


def no_command_at_all() -> None:
    class Bank(Replicated):
        total: int

    machine_type(Bank)


@pytest.mark.parametrize(
    ("define", "message"),
    [
        (an_async_method, "Bank.pay is async or a generator"),
        (an_argument_without_a_type, "Bank.pay has no type for amount"),
        (a_result_without_a_type, "Bank.total has no type for its result"),
        (any_number_of_arguments, "Bank.pay takes *amounts"),
        (a_type_that_cannot_be_encoded, "Bank.pay: locks cannot be replicated: msgspec does not know Thread"),
        (types_that_cannot_be_told_apart, "Bank.pay: amount cannot be replicated: Type unions may not contain more"),
        (types_that_cannot_be_told_apart, "make each a msgspec.Struct with tag=True"),
        (state_that_cannot_be_encoded, "Bank.thread cannot be replicated: msgspec does not know Thread"),
        (state_without_a_first_value, "Bank.either has no value to begin with"),
        (a_first_value_of_another_type, "Bank: total cannot be 'none'"),
        (two_methods_of_one_name, "Bank.pay is defined twice"),
        (a_name_that_every_object_has, "Bank.time_ms has two meanings"),
        (state_and_method_of_one_name, "Bank.total has two meanings"),
        (a_constructor, "Bank defines __init__"),
        (a_type_only_for_type_checkers, "a type of Bank.pay is not known: name 'Decimal' is not defined"),
        (an_addition_that_does_not_exist, "new_in of Bank names 'pay.note', which is not a command, parameter or"),
        (a_field_as_default_argument, "Bank.pay: names cannot be a field(…)"),
        (a_random_first_value, "Bank.secret would begin with another value on each node"),
        (an_unknown_type_in_a_deque, "Bank.threads cannot be replicated: msgspec does not know Thread"),
        (a_subclass_of_deque, "Bank.ring cannot be replicated: msgspec does not know Ring; declare deque in place of"),
        (a_defaultdict_without_a_default, "Bank.owners has a defaultdict whose values have no empty form"),
        (records_as_keys_of_a_counter, "a Counter has records as keys; use a NamedTuple"),
        (a_path_in_a_union, "can form a union only with None"),
        (a_first_deque_of_another_type, "Bank.amounts cannot be deque(['none']): Expected `int`, got `str`"),
        (a_holder_as_attribute, "derive Branch from Part"),
        (parts_in_a_dict, "a part is an attribute by itself"),
        (a_part_with_a_value, "Bank.branch is a part, so it takes no value"),
        (a_part_with_levels, "Bank.branch is a part with a new_in of its own"),
        (a_property, "is not a method"),
        (no_command_at_all, "Bank has no command"),
    ],
)
def test_an_unreplicable_class_is_refused_with_a_hint(define: Callable[[], Any], message: str) -> None:
    with pytest.raises(ConfigError) as refused:
        define()
    assert refused.value.hint
    assert message in f"{refused.value}; {refused.value.hint}"


class Tally(Replicated, name="tally/1", run_on="leader"):
    value: int

    @command
    def add(self) -> int:
        self.value += 1
        return self.value


def test_only_bases_that_declare_an_attribute_independently_are_refused():
    class Other(Replicated, run_on="leader"):
        value: int

    class Left(Tally):
        value: int = 1

    class Right(Tally):
        pass

    class Diamond(Left, Right):
        pass

    class OnPurpose(Tally, Other):
        value: int

    with pytest.raises(ConfigError, match="Tally and Other both declare value"):

        class Both(Tally, Other):
            pass


def test_unset_is_no_default_of_what_is_stored():
    with pytest.raises(ConfigError, match="count cannot be UNSET"):

        class InState(Replicated):
            count: int = UNSET

    with pytest.raises(ConfigError, match="by cannot be UNSET"):

        class InCommand(Replicated):
            @command
            def add(self, by: int = UNSET) -> None: ...
