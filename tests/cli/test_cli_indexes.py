"""Operators see indexes, their duplicates and their left-out records: before a deploy, and on a real node."""

import json
import sys
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from functools import partial
from importlib import import_module

import pytest

from raftkit_core import Replicated, command, index

pytestmark = pytest.mark.slow

SOURCE = """
from raftkit_core import Replicated, command, index

class Everywhere(Replicated, name="club/1", run_on="all"):
    names: dict[int, str | None] = {1: "Ann", 2: "ann", 3: "ANN", 4: None, 5: "Bob"}

    @command
    def leave(self, id: int) -> None:
        del self.names[id]

class Running(Everywhere, run_on="leader"): ...

class Indexed(Running):
    by_id = index(Running.names)
    by_name = index(Running.names, lambda name: name.lower(), unique=True)

class Switching(Indexed, run_on="leader", since=2): ...
"""
TABLE = "INDEX ON ENTRIES DUPLICATES UNINDEXED by_id names 5 - 0 by_name names 4 2 1"
EXAMPLES = "names[1] and names[2] have the same value", "names[4] does not fit the index by_name: AttributeError"


@pytest.fixture
def club(tmp_path, monkeypatch):
    (tmp_path / "club.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("raftkit_cli.subcommands.check_deploy.BETWEEN_IMPORTS_S", 0)
    yield import_module("club")
    del sys.modules["club"]


def assert_shows_the_indexes(done):
    assert TABLE in " ".join(done.stdout.split()), done.stderr
    assert [done.stderr.count(each) for each in EXAMPLES] == [1, 1]


@pytest.mark.thorough
def test_state_and_health_show_the_faults_until_they_are_corrected(raftkit, serving, club):
    with serving(club.Indexed) as url:
        run = partial(raftkit, "--timeout", "30s", endpoint=url)
        assert_shows_the_indexes(run("state"))
        health = run("health")
        assert health.exit_code == 0
        assert "the unique index by_name has 2 duplicates" in health.stderr
        assert "the index by_name has 1 unindexed record" in health.stderr
        refused = run("state", "set", "names", "2", '"BOB"', "--yes")
        assert (refused.exit_code, "unique index by_name" in refused.stderr) == (8, True)
        for id in "234":
            assert run("state", "set", "names", id, f'"Cy {id}"', "--yes").exit_code == 0
        assert "by_name" not in run("health").stderr + run("state").stderr


@pytest.mark.parametrize(("old", "new", "status"), [("Running", "Indexed", 0), ("Everywhere", "Switching", 12)])
@pytest.mark.thorough
def test_check_deploy_builds_the_new_indexes(old, new, status, raftkit, serving, club):
    with serving(getattr(club, old)) as url:
        raftkit("--timeout", "30s", "call", "leave", "id=9", endpoint=url)
        done = raftkit("--timeout", "30s", "check", "deploy", f"club:{new}", endpoint=url)
    assert_shows_the_indexes(done)
    assert (done.exit_code, "Building the indexes took " in done.stdout) == (status, True)


@dataclass
class Booking:
    guest: str
    day: date
    price: Decimal | None
    note: str = ""


class Hotel(Replicated, run_on="leader"):
    bookings: dict[tuple[str, int], Booking] = field(default_factory=dict)
    by_guest = index(bookings, lambda b: (b.guest, b.day))
    by_price = index(bookings, lambda b: b.price)

    @command
    def fill(self) -> None:
        self.bookings = {("a", day): Booking("ann", date(2030, 1, day), None) for day in range(1, 26)}
        self.bookings["b", 1] = Booking("7", date(2030, 1, 1), Decimal("2.50"))
        self.bookings["c", 1] = Booking("cy", date(2030, 1, 1), Decimal(7), "x" * 70_000)


def test_state_get_looks_records_up_by_an_index(raftkit, serving):
    def get(*words):
        return json.loads(run("state", "get", *words).stdout)

    with serving(Hotel) as url:
        run = partial(raftkit, "--timeout", "30s", endpoint=url)
        run("call", "fill")
        record = {"guest": "7", "day": "2030-01-01", "price": "2.50", "note": ""}
        for words in ("by_guest", "7"), ("by_guest", '"7"', "2030-01-01"), ("by_price", "2.5"):
            assert get(*words) == {"count": 1, "records": [{"key": ["b", 1], "value": record}]}
        many = get("by_price", "null")
        assert (many["count"], [each["key"][1] for each in many["records"]]) == (25, [*range(1, 21)])
        assert get("by_price", "7") == {"count": 1, "records": [{"key": ["c", 1]}]}
        assert get("by_guest", "nobody") == get("by_price", "1e999999999") == {"count": 0, "records": []}
        for words, said in (
            (("get", "by_price", "2.5", "guest"), "raftkit state get bookings KEY FIELD"),
            (("delete", "by_price", "2.5", "--yes"), "no attribute 'by_price'"),
        ):
            done = run("state", *words)
            assert (done.exit_code > 0, said in done.stderr) == (True, True), done.stderr
