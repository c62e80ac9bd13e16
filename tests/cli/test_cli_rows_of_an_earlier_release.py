"""A new cluster has run all migrations, so they do not see the rows that are loaded into it later."""

import json
from dataclasses import dataclass

import pytest

from raftkit_core import Replicated, command, migration

pytestmark = pytest.mark.slow


@dataclass
class InEuros:
    item: str
    euros: float


@dataclass
class InCents:
    item: str
    cents: int


class Shop(Replicated, name="shop/1"):
    old: dict[str, InEuros]
    prices: dict[str, InCents]

    @migration(1, each="old")
    def to_cents(self, item: str) -> None:
        self.prices[item] = InCents(item, round(self.old.pop(item).euros * 100))

    @command
    def load(self, rows: list[InCents]) -> None:
        self.prices.update({row.item: row for row in rows})


def test_rows_of_an_earlier_shape_are_refused_before_any_is_loaded(raftkit, serving):
    rows = [{"item": "nut", "cents": 10}, {"item": "bolt", "euros": 2.5}]
    with serving(Shop) as url:
        refused = raftkit("call", "load", "--each", "rows", stdin="\n".join(map(json.dumps, rows)), endpoint=url)
        assert refused.exit_code
        assert "line 2" in refused.stderr
        assert "euros" in refused.stderr or "cents" in refused.stderr
        assert "nut" not in raftkit("state", "export", "prices", endpoint=url).stdout
