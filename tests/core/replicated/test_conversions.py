"""No record escapes its copy through ``msgspec.convert``, however a method reaches that."""

import asyncio
import functools
import sys

import msgspec
import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.errors import ConfigError
from raftkit_core.replicated.tracking.direct_reads import TOOL_IDS, watch_conversions
from raftkit_core.testing.cluster import memory_cluster


class Line(msgspec.Struct):
    price: int


class View(msgspec.Struct):
    lines: dict[str, Line]


Lines = dict[str, Line]
as_lines = functools.partial(msgspec.convert, type=Lines)
TABLE = {"lines": lambda data: msgspec.convert(data, Lines)}


def by_import(shop):
    from msgspec import convert

    return convert(shop.lines, Lines)


class Loader:
    @functools.singledispatchmethod
    def load(self, data):
        return msgspec.convert(data, Lines)


WAYS = {
    "dispatch": lambda shop: Loader().load(shop.lines),
    "plain": lambda shop: msgspec.convert(shop.lines, Lines),
    "keywords": lambda shop: msgspec.convert(type=Lines, obj=shop.lines),
    "nested": lambda shop: msgspec.convert({"lines": shop.lines}, View).lines,
    "partial": lambda shop: as_lines(shop.lines),
    "bound partial": lambda shop: functools.partial(msgspec.convert, shop.lines)(Lines),
    "map": lambda shop: next(map(msgspec.convert, [shop.lines], [Lines], strict=True)),
    "attributes": lambda shop: msgspec.convert(shop, View, from_attributes=True).lines,
    "table": lambda shop: TABLE["lines"](shop.lines),
    "import": by_import,
}


@pytest.mark.virtual_time
@pytest.mark.parametrize("way", WAYS)
async def test_a_change_of_a_converted_record_reaches_every_node_and_a_query_changes_none(way):
    converted = WAYS[way]

    class Shop(Replicated, name="shop/1"):
        lines: Lines = {"bolt": Line(100)}  # noqa: RUF012

        @command
        def halve(self) -> None:
            converted(self)["bolt"].price //= 2

        @query
        def spoil(self) -> None:
            converted(self)["bolt"].price = 0

        @query
        def price(self) -> int:
            return self.lines["bolt"].price

    async with memory_cluster(3, machine=Shop) as cluster:
        shop = Shop(await cluster.leader())
        await shop.halve()
        await asyncio.gather(shop.spoil(), return_exceptions=True)
        assert [await Shop(raft).price() for raft in cluster.rafts.values()] == [50] * 3


def test_a_method_is_refused_if_other_tools_have_all_ids(monkeypatch):
    def refuse(tool, name):
        raise ValueError

    monkeypatch.setattr(sys.monitoring, "get_tool", lambda tool: f"tool{tool}")
    monkeypatch.setattr(sys.monitoring, "use_tool_id", refuse)
    assert not watch_conversions(lambda shop: shop.lines, ())
    with pytest.raises(ConfigError, match=f"tool{TOOL_IDS[0]} and tool{TOOL_IDS[1]}"):
        watch_conversions(WAYS["plain"], ())
