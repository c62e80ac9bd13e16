"""``ExpiringDict`` behaves like a plain dict of values and deadlines."""

import asyncio
from decimal import Decimal
from math import inf
from random import Random

import pytest
from seeding import seeds

from core.recipes.driven import Driven
from core.recipes.test_expiring_dict_pages import App as WithCounters
from core.recipes.test_expiring_dict_pages import pages_of
from raftkit_core import Replicated
from raftkit_core.errors import CommandRejected
from raftkit_core.recipes import DictFull, ExpiringDict
from raftkit_core.testing import advance, rehearse
from raftkit_core.testing.cluster import memory_cluster

SEEDS = seeds(6)


class App(Replicated, run_on="all"):
    cache: ExpiringDict[tuple[str, int], list[int]]


class Served(App, run_on="leader"):
    """The form in which real nodes run it."""


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough(keep_one_in=2)
async def test_random_operations_agree_with_a_model(seed):
    random, driven = Random(seed), Driven(App)
    cache, now_ms, model = App(driven).cache, 0, {}
    for step in range(300):
        key, ttl_ms = ("k", random.randrange(6)), random.choice((1, 250, 1000, 3000))
        value, end_ms = model.get(key, (None, None))
        match random.randrange(9):
            case 0 | 1:
                cache.set(key, [step], ttl_ms / 1000).result()
                model[key] = [step], now_ms + ttl_ms
            case 2:
                assert cache.add(key, [step], ttl_ms / 1000).result() == (key not in model)
                model.setdefault(key, ([step], now_ms + ttl_ms))
            case 3:
                assert cache.renew(key, ttl_ms / 1000).result() == (key in model)
                model |= {key: (value, now_ms + ttl_ms)} if key in model else {}
            case 4:
                assert cache.pop(key).result() == model.pop(key, (None,))[0]
            case 5 | 6:
                ms, fires = random.choice((0, 1, 249, 250, 1000)), random.random() < 0.6
                driven.advance(ms, fires=fires)
                now_ms += ms
                model = {key: entry for key, entry in model.items() if entry[1] > now_ms}
                assert not fires or cache.size().result() == driven.timer_count() == len(model)
            case 7:
                assert cache.get(key).result() == value
                assert cache.ttl(key).result() == (end_ms and (end_ms - now_ms) / 1000)
            case 8 if random.random() < 0.2:
                await driven.restart()
        assert dict(cache.items().result()) == {key: value for key, (value, _) in model.items()}, step


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough(keep_one_in=4)
def test_permanent_keys_pages_and_clear_agree_with_a_model(seed):
    random, app = Random(seed), rehearse(WithCounters, step_ms=0)
    hits, now, model = app.hits, 0, {}
    for step in range(200):
        key, ttl = "".join(random.choices("a\0é", k=random.randrange(4))), random.choice((1, 3, inf))
        value, end = model.get(key, (0, now + ttl))
        match random.randrange(8):
            case 0 | 1:
                hits.set(key, step, ttl).result()
                model[key] = step, now + ttl
            case 2:
                assert hits.add(key, step, ttl).result() == (key not in model)
                model.setdefault(key, (step, now + ttl))
            case 3:
                assert hits.renew(key, ttl).result() == (key in model)
                model |= {key: (value, now + ttl)} if key in model else {}
            case 4:
                assert hits.increment(key, ttl=ttl).result() == value + 1
                model[key] = value + 1, end
            case 5:
                advance(app, seconds=1)
                now += 1
                model = {key: entry for key, entry in model.items() if entry[1] > now}
            case 6 if key:
                kept = {each: entry for each, entry in model.items() if not each.startswith(key)}
                assert hits.clear(key).result() == len(model) - len(kept)
                model = kept
        assert hits.ttl(key).result() == (model[key][1] - now if key in model else None)
        wanted = sorted((each, value) for each, (value, _) in model.items() if each.startswith(key[:1]))
        assert pages_of(hits, 3, prefix=key[:1]) == wanted


def test_the_timer_of_an_equal_key_does_not_remove_a_renewed_one():
    class Prices(ExpiringDict[Decimal, str]):
        pass

    prices = rehearse(Prices, step_ms=0)
    prices.set(Decimal("1.0"), "old", 1).result()
    prices.set(Decimal("1.00"), "new", 5).result()
    advance(prices, seconds=4)
    assert prices.get(Decimal(1)).result() == "new"
    advance(prices, seconds=1)
    assert prices.size().result() == 0


def test_limits_are_refused_by_name():
    class Small(ExpiringDict[str, int], run_on="all"):
        max_keys: int = 1

    small = Small(Driven(Small))
    small.set("a", 1, 60).result()
    small.set("a", 2, 60).result()
    for call, error, text in [
        (lambda: small.set("b", 1, 60), DictFull, "max_keys = 1"),
        (lambda: small.set("a", 1, 0), ValueError, "ttl must be above 0"),
        (lambda: small.add("a", 1, float("nan")), ValueError, "ttl must be above 0"),
        (lambda: small.renew("a", float("inf")), CommandRejected, "MAX_DELAY_MS"),
        (lambda: small.items(10_001), ValueError, "MAX_LISTED"),
    ]:
        with pytest.raises(error, match=text):
            call().result()
    assert small.items().result() == [("a", 2)]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_key_expires_in_an_idle_cluster_whose_leader_dies():
    async with memory_cluster(3, machine=Served) as cluster:
        leader = await cluster.leader()
        cache = Served(next(raft for raft in cluster.rafts.values() if raft is not leader)).cache
        await cache.set(("a", 1), [1], ttl=20)
        await cluster.kill(leader.id)
        await asyncio.sleep(15)
        assert await cache.get(("a", 1)) == [1]
        await cache.size().until(lambda size: size == 0, timeout=30)


class WithNone(Replicated):
    cache: ExpiringDict[str | None, int]


def test_the_key_none_lives_as_long_as_any_other():
    app = rehearse(WithNone)
    assert [app.cache.add(None, n, 60).result() for n in (1, 2)] == [True, False]
    assert app.cache.renew(None, 600).result()
    advance(app, seconds=590)
    assert (app.cache.get(None).result(), app.cache.items().result()) == (1, [(None, 1)])
    advance(app, seconds=10)
    assert (app.cache.get(None).result(), app.cache.size().result()) == (None, 0)
    app.cache.set(None, 3, 60).result()
    assert app.cache.pop(None).result() == 3
    app.cache.set(None, 4, 60).result()
    assert app.cache.clear().result() == 1


def test_a_log_that_every_node_runs_replays_the_key_none_as_it_was_written():
    class Replayed(WithNone, run_on="all"):
        pass

    cache = rehearse(Replayed).cache
    assert [cache.add(None, n, 60).result() for n in (1, 2)] == [True, True]
