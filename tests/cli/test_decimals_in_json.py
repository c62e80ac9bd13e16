"""A JSON number keeps its digits in a Decimal, in each place of a type and on each way into a class. Floats and Any
stay as they are."""

import json
from collections import deque
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import Request, urlopen

import attrs
import pytest
from decimal_places import PLACES, class_with
from pydantic import BaseModel, Field

from raftkit_core import Replicated, command

pytestmark = pytest.mark.slow

LONG = "1.234567890123456789"
ALL = PLACES | {"in_attrs": (attrs.make_class("Item", {"item": attrs.field(type=Decimal)}), '{"item": N}')}


@pytest.fixture(scope="module")
def on_leader(serving):
    with serving(class_with(ALL, run_on="leader")) as url:
        yield url


@pytest.fixture(scope="module")
def on_every_node(serving):
    with serving(class_with(ALL)) as url:
        yield url


def post(url, path, body):
    request = Request(f"{url}/v1/{path}", body.encode(), {"Content-Type": "application/json"})
    try:
        with urlopen(request, timeout=20) as response:
            return json.load(response)["data"]
    except HTTPError as error:
        with error:
            pytest.fail(f"{path} {body}: {error.read()}")


def watched(url, query):
    with urlopen(f"{url}/v1/watch?query={quote(query)}", timeout=20) as stream:
        return json.loads(next(line for line in stream if b'"result"' in line).removeprefix(b"data:"))


def stored(url, *path):
    return post(url, "state/get", json.dumps({"path": path}))


def has_digits(shown, place, number):
    """Whether the ``repr`` or JSON of a value has each decimal with its digits, and each float as a float."""
    shown = shown.replace('"', "'")
    return shown.count(f"'{number}'") == ALL[place][1].count("N") and "'0.5" not in shown


@pytest.mark.parametrize("place", ALL)
@pytest.mark.parametrize("node", ["on_leader", "on_every_node"])
@pytest.mark.thorough
def test_commands_queries_and_watches(request, node, place):
    url = request.getfixturevalue(node)
    for number in "25.10", LONG, "12.5":
        value = f'"value": {ALL[place][1].replace("N", number)}'
        for name, named, renamed in (place, "", ""), (f"{place}_typed", '"type": "fee", ', '"type_": "fee", '):
            asked = f'{{"type": "ask_{name}", {renamed}{value}}}'
            responses = {
                "command": post(url, f"commands/put_{name}", f"{{{named}{value}}}"),
                "query": post(url, f"queries/ask_{name}", f"{{{named}{value}}}"),
                "write": post(url, "write", f'{{"command": {{"type": "put_{name}", {renamed}{value}}}}}'),
                "read": post(url, "read", f'{{"query": {asked}}}'),
                "watch": watched(url, asked),
            }
            for route, response in responses.items():
                assert has_digits(response["result"], place, number), (route, name, response)


@pytest.mark.parametrize("place", ALL)
@pytest.mark.thorough(keep_one_in=3)
def test_corrections(on_leader, place):
    for number in "25.10", LONG:
        check = stored(on_leader, place, number)["check"]
        body = json.dumps({"path": [place, number], "json": ALL[place][1].replace("N", number), "check": check})
        assert has_digits(post(on_leader, "state/preview", body)["json"], place, number)
        post(on_leader, "state/correct", body)
        assert has_digits(stored(on_leader, place, number)["json"], place, number)


@pytest.mark.parametrize("place", ALL)
@pytest.mark.thorough
def test_the_command_line(raftkit, on_leader, place):
    for number in "25.10", LONG:
        value = ALL[place][1].replace("N", number)
        for words in (f"put_{place}", f"value={value}"), (f"ask_{place}_typed", "type=fee", f"value:={value}"):
            assert has_digits(raftkit.json("call", *words, endpoint=on_leader)["data"]["result"], place, number), words
        for row_format, rows in ("jsonl", value), ("json", f"[{value}]"):
            post(on_leader, f"commands/load_{place}", '{"rows": []}')
            words = "call", f"load_{place}", "--each", "rows", "--format", row_format
            raftkit.json(*words, endpoint=on_leader, stdin=rows)
            assert has_digits(json.loads(stored(on_leader, "loaded")["json"]), place, number), row_format
        raftkit.json("state", "set", place, f"cli {number}", value, "--yes", endpoint=on_leader)
        assert has_digits(stored(on_leader, place, f"cli {number}")["json"], place, number)


class Cost(BaseModel):
    price: Decimal = Field(decimal_places=2)


class Order(BaseModel):
    total: Decimal
    recent: deque[Decimal]
    either: Decimal | str


@dataclass
class Row:
    price: Decimal
    recent: deque[Decimal] = field(default_factory=deque)
    notes: list[Any] = field(default_factory=list)


class Ledger(Replicated, name="ledger/1", run_on="leader"):
    weights: dict[str, float]
    orders: dict[str, Order]
    by_price: dict[Decimal, int]
    by_tier: dict[tuple[Decimal, int], int]

    @command
    def book(self, type: Decimal, cost: Cost | None = None) -> str:
        return repr(type)

    @command
    def load(self, rows: list[Row]) -> None:
        self.weights[repr(rows)] = 1


@pytest.fixture
def ledger(serving):
    with serving(Ledger) as url:
        yield url


def test_a_parameter_named_type_may_be_a_decimal(ledger):
    assert post(ledger, "commands/book", f'{{"type": {LONG}}}')["result"] == f"Decimal('{LONG}')"


def test_a_check_sees_the_digits_that_the_command_would(ledger):
    post(ledger, "check-command/book", '{"type": 1.5, "cost": {"price": 1.01}}')
    with pytest.raises(pytest.fail.Exception, match="no more than 2 decimal places"):
        post(ledger, "check-command/book", '{"type": 1.5, "cost": {"price": 1.0000000000000000001}}')


@pytest.mark.thorough
def test_a_correction_keeps_the_digits_of_fields_items_and_keys(raftkit, ledger):
    def corrected(*words):
        raftkit.json("state", "set", *words, "--yes", endpoint=ledger)
        return stored(ledger, words[0])["json"]

    corrected("orders", "a", '{"total": 1, "recent": {"maxlen": 2, "items": [1]}, "either": 1}')
    for path in ["total"], ["either"], ["recent", "items", "0"]:
        assert f'"{LONG}"' in corrected("orders", "a", *path, LONG)
        corrected("orders", "a", *path, "1")
    assert f'"{LONG}"' in corrected("orders", "a", "recent", "items", f"[{LONG}]")
    corrected("by_price", repr(float(LONG)), "1")
    assert json.loads(corrected("by_price", LONG, "2")) == {repr(float(LONG)): 1, LONG: 2}
    assert LONG in corrected("by_tier", f"[{LONG}, 1]", "1")


def test_a_number_that_would_be_rounded_is_still_refused(raftkit, ledger):
    refused = raftkit("state", "set", "weights", "a", LONG, "--yes", endpoint=ledger)
    assert "would become 1.2345678901234567" in refused.stderr
    refused = raftkit("call", "load", "--each", "rows", stdin=f'{{"price": 1, "notes": [{LONG}]}}', endpoint=ledger)
    assert "would become 1.2345678901234567" in refused.stderr
    assert stored(ledger, "weights")["json"] == "{}"


def test_a_cell_of_csv_keeps_its_digits(raftkit, ledger):
    rows = f'price,recent\n{LONG},"[25.10, {LONG}]"\n'
    raftkit.json("call", "load", "--each", "rows", "--format", "csv", stdin=rows, endpoint=ledger)
    wanted = [Row(Decimal(LONG), deque([Decimal("25.10"), Decimal(LONG)]))]
    assert json.loads(stored(ledger, "weights")["json"]).keys() == {repr(wanted)}
