"""``raftkit state set`` stores what it has shown, and leaves the rest of a record alone."""

import json
import logging
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, NamedTuple
from uuid import uuid4

import pytest
from pydantic import AfterValidator, BaseModel, FutureDatetime, model_validator

from raftkit_core import Replicated, command, index, query
from raftkit_core.admin.client import ClusterClient
from raftkit_core.recipes import ExpiringDict, WorkQueue
from raftkit_http.client.base import HttpClusterClient

pytestmark = pytest.mark.slow

PAST = datetime(2001, 2, 3, tzinfo=UTC)


class User(BaseModel, extra="allow"):
    password: Annotated[str, AfterValidator(lambda text: f"hash of {text} with {uuid4()}")]
    expires: FutureDatetime
    credit: int = 0
    currency: str = "EUR"
    limit: str | Decimal = ""

    @model_validator(mode="after")
    def _check(self):
        if self.credit < 0:
            raise ValueError("no debts")
        return self


class Line(NamedTuple):
    item: str
    price: int


@dataclass(frozen=True)
class Address:
    city: str = "Rome"


@dataclass
class Invoice:
    lines: list[Line]
    total: int = 0
    issued: datetime | None = None
    address: Address = Address()
    odd: Any = field(default_factory=lambda: [b"\xff", {1: float("inf")}])

    def __post_init__(self):
        self.total = sum(each.price for each in self.lines)
        self.issued = datetime.now(UTC)


class Site(Replicated, run_on="leader"):
    users: dict[str, User]
    invoices: dict[int, Invoice]
    visits: deque[Address]
    jobs: WorkQueue[str]
    cache: ExpiringDict[str, int]
    offices: dict[int, Address] = {}  # noqa: RUF012

    by_city = index(offices, lambda office: office.city, unique=True)

    @command
    def fill(self) -> None:
        self.users = {"ann": User.model_construct(password="hashed", expires=PAST, limit=Decimal("1.50"))}
        self.invoices = {5: Invoice([Line("bolt", 1), Line("nut", 2)])}
        self.visits = deque([Address()], 3)

    @query
    def ann(self) -> str:
        return repr(self.users["ann"].model_dump(exclude_unset=True))


@pytest.fixture(scope="module")
def url(serving):
    with serving(Site) as url:
        yield url


@pytest.fixture
def run(raftkit, url):
    run = partial(raftkit, "--timeout", "30s", "--yes", endpoint=url)
    assert run("call", "fill").exit_code == 0
    return run


def state(run, words, *more):
    done = run("--json", "state", *words.split(), *more)
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)["data"]


def refusal(run, words):
    done = run("state", *words.split())
    assert done.exit_code not in (0, 1), done.output
    return " ".join(done.stderr.split())


@pytest.mark.thorough
def test_a_record_or_a_field_comes_back_from_a_backup_as_it_was(run, tmp_path):
    before = run("call", "ann").stdout, state(run, "get invoices")
    run("snapshot", "save", file := str(tmp_path / "saved"))
    for path in "users ann", "invoices 5", "invoices 5 odd 1 1":
        state(run, f"delete {path}")
        state(run, f"set {path} --from", file)
    for name in "password", "currency", "limit":
        state(run, f'set users ann {name} "other"')
        state(run, f"set users ann {name} --from", file)
    state(run, 'set users ann expires "2999-01-01T00:00:00Z"')
    state(run, "set users ann expires --from", file)
    state(run, "set invoices --from", file)
    assert (run("call", "ann").stdout, state(run, "get invoices")) == before
    assert "users bob has no value in" in refusal(run, f"set users bob --from {file}")


def test_new_input_is_validated_once_and_stored_as_shown(run):
    for path, text in ("ann password", '"new"'), ("bob", '{"password":"new","expires":"2999-01-01T00:00:00Z"}'):
        assert "--from" in run("state", "set", "users", *path.split(), text, "--dry-run").stderr
        shown = state(run, f"set users {path} {text}")["new"]
        assert str(shown).count("hash of") == 1
        assert state(run, f"get users {path}")["value"] == shown
    assert "no debts" in refusal(run, "set --dry-run users ann credit -- -1")
    assert "valid integer" in refusal(run, 'set users ann credit "many"')


@pytest.mark.thorough
def test_the_other_fields_stay_unless_they_follow_from_the_change(run):
    for words in "set users ann credit 25", "set users ann a 1", "set users ann b 2", "delete users ann a":
        assert "refreshed" not in state(run, words)
    ann = {"password": "hashed", "expires": PAST, "credit": 25, "limit": Decimal("1.50"), "b": 2}
    assert run("call", "ann").stdout == f"{ann}\n"
    expected = state(run, "get invoices 5")["value"] | {"lines": [["bolt", 1], ["nut", 9]], "total": 10}
    assert state(run, "set invoices 5 lines 1 1 9")["refreshed"] == expected
    state(run, 'set invoices 5 issued "2001-02-03T00:00:00Z"')
    state(run, 'set invoices 5 address city "Oslo"')
    expected |= {"issued": "2001-02-03T00:00:00Z", "address": {"city": "Oslo"}}
    assert state(run, "get invoices 5")["value"] == expected
    assert Invoice.address == Address("Rome")
    state(run, 'set visits items 0 city "Oslo"')
    assert state(run, "get visits")["value"] == {"maxlen": 3, "items": [{"city": "Oslo"}]}


def test_a_dry_run_refuses_a_duplicate_and_leaves_the_index_alone(run):
    state(run, 'set offices {"1":{"city":"Rome"},"2":{"city":"Oslo"}}')
    for words in '2 city "Rome"', "3 {}", '{"1":{},"2":{}}':
        assert "unique index by_city" in refusal(run, f"set --dry-run offices {words}")
    for words in '1 city "Rome"', '1 city "Bern"', '3 {"city":"Bern"}', '{"1":{"city":"Oslo"},"2":{}}':
        state(run, f"set --dry-run offices {words}")


def test_a_wrong_path_is_refused_with_the_cause(run):
    assert "key before 'credit' does not exist" in refusal(run, "set users bob credit 1")
    assert "it has address, issued, lines, odd, total" in refusal(run, "set invoices 5 totl 1")
    assert "length 2 has no position '2'" in refusal(run, 'set invoices 5 lines 2 ["pin",1]')
    assert "whole list without the item" in refusal(run, "delete invoices 5 lines 0")


def test_a_recipe_is_changed_only_through_its_methods(run):
    job = run("call", "jobs.put", "item=wanted").stdout
    assert "jobs.cancel" in refusal(run, f"delete jobs._jobs {job}")
    assert "jobs.cancel" in refusal(run, "set jobs._ready_count 0")
    assert "cache.pop" in refusal(run, "set cache._entries a [1,1]")
    assert state(run, f"get jobs._jobs {job} 0")["value"] == "wanted"
    assert state(run, "set jobs.max_jobs 5")["new"] == 5


def test_the_audit_line_has_the_path_and_the_index(run, caplog):
    with caplog.at_level(logging.INFO, "raftkit.audit"):
        written = state(run, "set users ann", "a\nb", '"secret"')["index"]
    assert f"/v1/state/correct 200: set ['users', 'ann', 'a\\nb'] at index {written}\n" in caplog.text
    assert "secret" not in caplog.text


def test_a_client_without_previews_corrects_with_a_warning(run, monkeypatch):
    monkeypatch.setattr(HttpClusterClient, "state_preview", ClusterClient.state_preview)
    assert "cannot preview" in run("state", "set", "users", "ann", "credit", "3").stderr
    assert state(run, "get users ann credit")["value"] == 3
