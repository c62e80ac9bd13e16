"""An ``ExpiringDict`` has permanent keys, sorted pages and ``clear``, except in commands that every node runs."""

from decimal import Decimal
from math import inf, nan

import pytest

from core.recipes.driven import Driven
from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected
from raftkit_core.recipes import Counters, ExpiringDict, expiring_dict, listing
from raftkit_core.testing import advance, rehearse
from raftkit_core.testing.cluster import memory_cluster


class App(Replicated):
    cache: ExpiringDict[str, int]
    hits: Counters

    @command
    def set_and_list(self, key: str) -> list[tuple[str, int]]:
        self.cache.set(key, 0, 60).result()
        return self.cache.items(5, prefix=key[0]).result()

    @command
    def clear_now(self) -> int:
        return self.cache.clear().result()

    @command
    def clear_later(self) -> None:
        self.after(seconds=1).cache.clear()


class Everywhere(App, run_on="all"):
    pass


def pages_of(cache, limit, **options):
    found, after = [], None
    while page := cache.items(limit, after=after, **options).result():
        assert len(page) <= limit
        found += page
        after = page[-1][0]
    return found


@pytest.mark.parametrize("run_on", ["leader", "all"])
@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        (int, [3, -1, 0, 2]),
        (bytes, [b"\xff", b"", b"\0", b"a"]),
        (tuple[str, int], [("b", 1), ("a", 10), ("a", 9), ("ab", 0)]),
        (Decimal, [Decimal("2.5"), Decimal(10), Decimal(-1)]),
        (float, [2.5, 10.0, -1.0]),
    ],
)
@pytest.mark.slow
def test_pages_are_sorted_from_the_first_one_and_other_lists_keep_their_order(run_on, kind, keys):
    class Held(Replicated, run_on=run_on):
        cache: ExpiringDict[kind, int]

    cache = rehearse(Held).cache
    for key in keys:
        cache.set(key, 1, 60).result()
    assert [key for key, _ in pages_of(cache, 2)] == sorted(keys)
    assert [key for key, _ in cache.items(2).result()] == keys[:2]
    if kind is bytes:
        assert cache.items(prefix=b"\xff").result() == [(b"\xff", 1)]
    else:
        with pytest.raises(TypeError, match="a prefix needs keys of type str or bytes"):
            cache.items(prefix=keys[0]).result()
    if run_on == "leader":
        assert cache.clear().result() == len(keys)


@pytest.mark.slow
def test_a_page_looks_only_at_its_own_keys(monkeypatch):
    class Filled(App):
        @command
        def fill(self) -> None:
            for number in range(300):
                self.cache.set(f"{number:03}", number, inf).result()

    app, seen = rehearse(Filled), set()
    app.fill().result()
    monkeypatch.setattr(expiring_dict, "heapify", None)
    monkeypatch.setattr(expiring_dict, "_is_live", lambda _, entry: not seen.add(entry.value))
    assert app.cache.items(2, prefix="1", after="150").result() == [("151", 151), ("152", 152)]
    assert seen == {151, 152}


def test_a_page_skips_expired_keys_whose_timers_are_late():
    driven = Driven(Everywhere)
    cache = Everywhere(driven).cache
    for key, ttl in ("a", 1), ("b", 1), ("c", 60):
        cache.set(key, 0, ttl).result()
    driven.advance(1000, fires=False)
    assert cache.items(1, after=None).result() == [("c", 0)]


def test_clear_works_in_steps_and_cancels_timers():
    class Timed(ExpiringDict[str, int]):
        @query
        def has_timer(self, key: str) -> bool:
            return self.timer_due_ms(key) is not None

    cache = rehearse(Timed)
    for key in "abcd":
        cache.set(key, 0, 60).result()
    cache.renew("d", inf).result()
    assert [cache.has_timer(key).result() for key in "cd"] == [True, False]
    assert [cache.clear(limit=2).result() for _ in range(3)] == [2, 2, 0]
    assert not cache.has_timer("c").result()


def test_commands_see_their_own_keys_and_can_clear():
    app = rehearse(App)
    app.cache.set("ab", 1, inf).result()
    assert app.set_and_list("aa").result() == [("aa", 0), ("ab", 1)]
    app.clear_later().result()
    advance(app, seconds=1)
    assert app.clear_now().result() == 0


def test_commands_that_every_node_runs_refuse_what_is_new():
    app = rehearse(Everywhere)
    app.cache.set("a", 1, 60).result()
    for call, error, text in [
        (lambda: app.cache.set("a", 2, inf), CommandRejected, "MAX_DELAY_MS"),
        (lambda: app.hits.increment("a", ttl=inf), CommandRejected, "MAX_DELAY_MS"),
        (lambda: app.set_and_list("b"), TypeError, 'no prefix in a command of a class with run_on="all"'),
        (lambda: app.cache.clear(), CommandRejected, "run on the leader"),
        (lambda: app.clear_now(), CommandRejected, "run on the leader"),
        (lambda: app.clear_later(), CommandRejected, "run on the leader"),
    ]:
        with pytest.raises(error, match=text):
            call().result()
    assert app.cache.items(prefix="").result() == [("a", 1)]


@pytest.mark.virtual_time
async def test_a_refused_clear_stays_out_of_the_log():
    async with memory_cluster(1, machine=Everywhere) as cluster:
        raft = await cluster.leader()
        await Everywhere(raft).cache.set("a", 1, 60)
        before = raft.machine.log_index
        with pytest.raises(CommandRejected, match="run on the leader"):
            await Everywhere(raft).cache.clear()
        assert raft.machine.log_index == before


@pytest.mark.parametrize("run_on", ["leader", "all"])
def test_a_subclass_keeps_its_own_clear(run_on):
    class Own(ExpiringDict[str, int], run_on=run_on):
        @command
        def clear(self) -> str:
            return "mine"

    assert rehearse(Own).clear().result() == "mine"


@pytest.mark.slow
def test_clear_removes_everything_or_names_the_limit(monkeypatch):
    monkeypatch.setattr(listing, "MAX_CLEARED", 3)

    class Codes(ExpiringDict[str, int]):
        pass

    codes = rehearse(Codes)
    for code in "abcd":
        codes.set(code, 1, ttl=inf)
    with pytest.raises(ValueError, match=r"repeat clear\(limit="):
        codes.clear()
    assert [codes.clear(limit=1), codes.clear(), codes.clear()] == [1, 3, 0]


@pytest.mark.parametrize(
    ("kind", "keys"), [(frozenset[int], [frozenset({1}), frozenset({2})]), (float, [1.0, nan])], ids=["sets", "nan"]
)
def test_a_page_refuses_keys_that_are_neither_before_nor_after_it(kind, keys):
    class Held(Replicated):
        cache: ExpiringDict[kind, int]

    cache = rehearse(Held).cache
    cache.set(keys[0], 1, 60).result()
    assert cache.items(1, after=keys[0]).result() == []
    with pytest.raises(TypeError, match="pages need keys that can be sorted"):
        cache.items(1, after=keys[1]).result()
