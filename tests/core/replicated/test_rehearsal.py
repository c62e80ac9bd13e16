"""``rehearse`` runs methods without a cluster and names those that would make nodes differ."""

from __future__ import annotations

import copy
import dataclasses
import datetime
import gc
import io
import json
import logging
import os
import random
import secrets
import time
import uuid
from itertools import count
from typing import Any

import msgspec
import pytest

from core.replicated.warehouse import OutOfStock, Shelf, Warehouse
from raftkit_core import Replicated, command, query
from raftkit_core.testing import rehearse

log = logging.getLogger(__name__)
calls = count()
cache: dict[str, int] = {}


class Tagged(msgspec.Struct):
    tags: set[str] = set()


class Careless(Replicated, run_on="all"):
    """Every method is nondeterministic, so nodes that ran it would diverge."""

    tags: set[str]
    inside: dict[str, Tagged]
    values: dict[str, Any]
    left: list[int]
    right: list[int]

    @command
    def tag(self, *, names: list[str]) -> None:
        self.tags |= set(names)
        self.inside["a"] = Tagged(set(names))

    @command
    def by_time(self) -> float:
        return time.time()

    @command
    def by_date(self) -> str:
        return _today()

    @command
    def by_chance(self) -> int:
        return random.randint(1, 6)

    @command
    def by_secret(self) -> str:
        return secrets.token_hex()

    @command
    def by_uuid(self) -> str:
        return str(uuid.uuid4())

    @command
    def by_process(self) -> int:
        return os.getpid()

    @command
    def by_file(self) -> bool:
        return os.path.exists("some file")

    @command
    def by_hash(self, name: str) -> int:
        return hash(name)

    @command
    def by_order(self) -> str:
        return ",".join(self.tags)

    @command
    def by_inner_order(self) -> None:
        for tag in self.inside["a"].tags:
            self.values[tag] = 1

    @command
    def by_new_set(self, names: list[str]) -> list[str]:
        return list(set(names))

    @command
    def by_popping(self) -> str:
        return self.tags.pop()

    @command
    def by_memory(self) -> int:
        return next(calls)

    @command
    def by_cache(self) -> bool:
        cache["x"] = cache.get("x", 0) + 1
        return cache["x"] > 1

    @command
    def share(self) -> None:
        self.left.append(1)
        self.values["left"] = self.values["right"] = [1]

    @command
    def grow(self) -> None:
        self.values["left"].append(2)

    @query
    def shared(self) -> dict[str, Any]:
        return self.values

    @query
    def changing(self) -> None:
        self.left.append(1)


def _today() -> str:
    return datetime.date.today().isoformat()


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (Careless.by_time, r"by_time\(\) reads the clock \(time, line \d+\)"),
        (Careless.by_date, r"by_date\(\) reads the clock \(today, line \d+\)"),
        (Careless.by_chance, r"by_chance\(\) depends on chance"),
        (Careless.by_secret, r"by_secret\(\) depends on chance"),
        (Careless.by_uuid, r"by_uuid\(\) depends on chance"),
        (Careless.by_process, r"by_process\(\) does I/O"),
        (Careless.by_file, r"by_file\(\) does I/O"),
        (Careless.by_order, r"by_order\(\) gives '.*' on one node and '.*' on another"),
        (Careless.by_inner_order, r"by_inner_order\(\) leaves another state on another node"),
        (Careless.by_popping, r"by_popping\(\) gives"),
        (Careless.by_memory, r"by_memory\(\) gives \d+ on one node and \d+ on another"),
        (Careless.by_cache, r"by_cache\(\) gives False on one node and True on another"),
    ],
)
def test_a_nondeterministic_method_is_reported_by_name(call: Any, message: str) -> None:
    careless = rehearse(Careless)
    careless.tag(names=["a", "b", "c"]).result()
    with pytest.raises(AssertionError, match=message):
        call.__get__(careless, Careless)().result()


def test_what_the_garbage_collector_calls_is_not_blamed_on_the_method() -> None:
    class Grid(Replicated, run_on="all"):
        @command
        def count(self) -> int:
            return len([[number] for number in range(20_000)])

    def read_the_clock(phase: str, info: Any) -> None:
        time.perf_counter()

    gc.callbacks.append(read_the_clock)
    try:
        assert rehearse(Grid).count().result() == 20_000
    finally:
        gc.callbacks.remove(read_the_clock)


@pytest.mark.slow
def test_dependence_on_set_order_is_detected_for_any_item_hashes() -> None:
    for number in range(40):
        careless = rehearse(Careless)
        careless.tag(names=[f"a{number}", f"b{number}"]).result()
        with pytest.raises(AssertionError, match="on one node"):
            careless.by_order().result()


def test_nondeterministic_methods_with_arguments_are_reported_by_name() -> None:
    careless = rehearse(Careless)
    with pytest.raises(AssertionError, match="depends on a hash"):
        careless.by_hash("x").result()
    with pytest.raises(AssertionError, match=r"by_new_set\(\) gives"):
        careless.by_new_set(["a", "b"]).result()
    with pytest.raises(AssertionError, match=r"changing\(\) changes the state: mark it with @command"):
        careless.changing().result()


def test_an_object_stored_twice_becomes_two_copies() -> None:
    careless = rehearse(Careless)
    careless.share().result()
    careless.grow().result()
    assert careless.shared().result() == {"left": [1, 2], "right": [1]}


def test_methods_work_as_in_a_cluster() -> None:
    warehouse = rehearse(Warehouse, step_ms=10)
    assert warehouse.add("bolt", 3).result() == 3
    with pytest.raises(OutOfStock, match="3 bolt are left"):
        warehouse.take("bolt", 5).result()
    assert warehouse.reserve("bolt", "ann").result() == Shelf(3, ["ann"])
    assert warehouse.seen_at().result() == (4, 40)
    assert warehouse.count("bolt").result() == 3


class Fine(Replicated, run_on="all"):
    tags: set[str]
    draws: list[int]

    @command
    def tag(self, name: str) -> list[str]:
        import string

        log.warning("a tag %s", name)
        self.tags.add(name.strip(string.whitespace))
        return sorted(self.tags)

    @command
    def draw(self) -> int:
        self.draws.append(random.Random(self.log_index).randint(1, 6))
        return self.draws[-1]


def test_deterministic_methods_are_not_reported() -> None:
    fine = rehearse(Fine)
    for name in ("b", "a", "c"):
        fine.tag(name).result()
    assert fine.tag("d").result() == ["a", "b", "c", "d"]
    assert 1 <= fine.draw().result() <= 6


@dataclasses.dataclass(frozen=True)
class Point:
    x: int


@dataclasses.dataclass
class Job:
    tags: set[str]


class Ordinary(Replicated, run_on="all"):
    job: Job = Job({"a"})

    @command
    def run(self, name: str) -> str:
        return str(ORDINARY[name](self.job))


ORDINARY: dict[str, Any] = {
    "deepcopy": lambda job: copy.deepcopy(job).tags,
    "asdict": dataclasses.asdict,
    "repr": repr,
    "keys": lambda job: len({Point(1): 1, uuid.UUID(int=1): 2, uuid.SafeUUID.safe: 3}),
    "json": lambda job: json.dumps({"a": [1]}, indent=2),
    "buffer": lambda job: io.StringIO("text").read(),
    "path": lambda job: os.path.normpath(os.path.join("a", "..", "b")),
    "date": lambda job: datetime.datetime.strptime("2030-01-02 +0000", "%Y-%m-%d %z"),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_deterministic_use_of_the_standard_library_is_not_reported(name: str) -> None:
    assert rehearse(Ordinary).run(name).result() == str(ORDINARY[name](Job({"a"})))


async def test_a_rehearsed_call_can_be_awaited_in_an_event_loop() -> None:
    assert await rehearse(Warehouse).add("bolt") == 1
    assert rehearse(Warehouse).add("bolt").result() == 1


class Capped(Replicated, new_in={2: []}, run_on="all"):
    total: int

    @command
    def add(self, count: int) -> int:
        self.total += min(count, 10) if self.cluster_level >= 2 else count
        return self.total


def test_commands_run_at_the_newest_level_unless_another_is_named() -> None:
    assert rehearse(Capped).add(50).result() == 10
    assert rehearse(Capped, level=1).add(50).result() == 50
