"""No record escapes its copy through ``msgspec.convert``, however a method reaches that."""

import asyncio
import functools
import sys
from collections import defaultdict
from types import ModuleType, SimpleNamespace

import msgspec
import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.errors import ConfigError
from raftkit_core.replicated.tracking.direct_reads import TOOL_IDS, watch_conversions
from raftkit_core.replicated.tracking.name_search import Search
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
@pytest.mark.slow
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


class Registry:
    def __init__(self):
        self.helpers = {}

    def find(self, name):
        return self.helpers.get(name)


def named(table):
    return table, lambda name: table.get(name)


def in_an_attribute(owner):
    owner.helpers = {}
    return owner.helpers, lambda name: owner.helpers.get(name)


TABLES = {
    "dict": lambda: named({}),
    "defaultdict": lambda: named(defaultdict(None)),
    "module": lambda: in_an_attribute(ModuleType("formats")),
    "namespace": lambda: in_an_attribute(SimpleNamespace()),
    "object": lambda: ((registry := Registry()).helpers, registry.find),
}


@pytest.mark.virtual_time
@pytest.mark.parametrize("first", [{}, {"none": lambda lines: {}}, {"lines": lambda lines: {}}], ids=",".join)
@pytest.mark.parametrize("kind", TABLES)
@pytest.mark.slow
async def test_a_helper_that_joins_a_table_later_loses_no_write(kind, first):
    table, find = TABLES[kind]()
    table.update(first)

    class Shop(Replicated, name="shop/1"):
        lines: Lines = {"bolt": Line(100)}  # noqa: RUF012

        @command
        def halve(self) -> None:
            for line in helper(self.lines).values() if (helper := find("lines")) else ():
                line.price //= 2

        @query
        def price(self) -> int:
            return self.lines["bolt"].price

    async with memory_cluster(3, machine=Shop) as cluster:
        shop = Shop(await cluster.leader())
        await shop.halve()
        assert not Shop.__raftkit__.methods["halve"].reads_directly
        table["lines"] = TABLE["lines"]
        await shop.halve()
        assert [await Shop(raft).price() for raft in cluster.rafts.values()] == [50] * 3


@pytest.mark.parametrize(("table", "add"), [([], list.append), (set(), set.add)])
def test_lists_and_sets_are_tables_too(table, add):
    is_watched = watch_conversions(lambda shop: [each(shop) for each in table], ())
    assert not is_watched
    add(table, by_import)
    assert is_watched


def test_a_table_of_scalars_gets_no_method_watched():
    discounts = {}
    is_watched = watch_conversions(lambda shop: discounts.get("bolt"), ())
    assert not is_watched
    for count in 1, 1000:
        discounts.update(dict.fromkeys(range(count), 5))
        assert not is_watched


def test_a_method_that_may_fill_an_empty_table_is_watched_at_once():
    helpers = {}
    assert watch_conversions(lambda name: helpers.setdefault(name, getattr(functools, name)), ())
    assert watch_conversions(lambda: helpers.update(enumerate(Registry.__subclasses__())), ())


def test_an_assert_that_pytest_has_rewritten_leads_nowhere():
    def checked(shop):
        assert shop.lines == {}

    assert watch_conversions(checked, ()) is False


FORMATS = {}


def test_a_table_may_be_replaced(monkeypatch):
    enclosed, owner = {}, SimpleNamespace(formats={})
    watches = [watch_conversions(each, ()) for each in (lambda: FORMATS, lambda: enclosed, lambda: owner.formats)]
    assert not any(watches)
    enclosed = owner.formats = {"lines": by_import}
    monkeypatch.setitem(globals(), "FORMATS", enclosed)
    assert all(watches)


@pytest.mark.parametrize("helper", [{"lines": by_import}, {by_import: 1}], ids=["value", "key"])
def test_a_helper_may_follow_a_placeholder(helper):
    table = {}
    is_watched = watch_conversions(lambda: table, ())
    table["lines"] = None
    assert not is_watched
    table |= helper
    assert is_watched


def test_the_search_does_not_walk_all_modules():
    search = Search(lambda _: False, lambda: sys.modules["seeding"].seeds, (), is_thorough=True)
    assert (search.is_unsure, len(search.functions)) == (True, 1)
