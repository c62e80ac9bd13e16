"""A write reruns only the watched queries that have read what it has changed, at once, and none misses a change.

The slow round would hide a miss, so it is off unless a test is about it.
"""

import asyncio
import copy
import json
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from random import Random
from uuid import UUID

import msgspec
import pytest
from class_forms import both_forms
from restoring import saved
from seeding import seeds

from raftkit_core import Config, Part, Replicated, command, index, query
from raftkit_core.errors import QuorumNotEnough
from raftkit_core.recipes import ExpiringDict, WorkQueue
from raftkit_core.replicated.tracking.reads import MAX_KEYS
from raftkit_core.services.classes.watched_queries import WatchedQueries
from raftkit_core.testing.cluster import memory_cluster

pytestmark = pytest.mark.virtual_time

KEYS = "abc"
SETTLE_SECONDS = 0.12
"""More than the pause after a result and that of a round together."""


@pytest.fixture
def no_slow_round(monkeypatch):
    monkeypatch.setattr(WatchedQueries, "_run_slow", lambda self: asyncio.sleep(0))


@asynccontextmanager
async def following(calls):
    """Yield a list that has the latest result of each call."""
    latest = [...] * len(calls)

    async def follow(number, call):
        async for latest[number] in call.watch():
            pass

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(follow(*each)) for each in enumerate(calls)]
        await asyncio.sleep(1)
        yield latest
        for task in tasks:
            task.cancel()


# --- against running every query again --------------------------------------------------------------------------------


@dataclass
class Row:
    group: int
    tags: list[int] = field(default_factory=list)


class Inner(Part):
    values: dict[str, int]

    @query
    def get(self, key: str) -> int | None:
        return self.values.get(key)


def has_key(table, key):
    """C code refuses a stand-in, and the result is mostly the same."""
    try:
        return key.encode() in msgspec.json.encode(table)
    except TypeError:
        return False


def matched(table, key):
    table.get(key)
    match table:
        case {"c": value}:
            return value


def with_look_up(use):
    """Once a key is looked up, only the stand-in can tell that ``use`` reads the others too."""
    return lambda s, k: ((table := s.plain).get(k), use(table))


READS = {
    "get": lambda s, k: s.plain.get(k),
    "in": lambda s, k: k in s.plain,
    "item": lambda s, k: k in s.plain and s.plain[k],
    "len": with_look_up(len),
    "truth": with_look_up(bool),
    "order": with_look_up(list),
    "last": with_look_up(lambda table: next(reversed(table), None)),
    "sum": with_look_up(lambda table: sum(table.values())),
    "equal": with_look_up(lambda table: table != {"c": 1}),
    "text": with_look_up(str),
    "merged": with_look_up(lambda table: {} | table),
    "unpacked": with_look_up(lambda table: {**table}),
    "copied": with_look_up(copy.copy),
    "json": with_look_up(json.dumps),
    "isinstance": with_look_up(lambda table: isinstance(table, dict) and "c" in table),
    "match": lambda s, k: matched(s.plain, k),
    "encoded": lambda s, k: (s.plain.get(k), has_key(s.plain, "c")),
    "many": lambda s, k: [s.plain.get(key) for key in (*range(MAX_KEYS), k)][-1],
    "chain": lambda s, k: s.other.get(KEYS[s.plain.get(k, 0) % 3]),
    "branch": lambda s, k: s.plain.get(k) if s.number % 2 else s.other.get(k),
    "mixed": lambda s, k: (s.plain.get(k), len(s.other)),
    "nested": lambda s, k: dict(s.nested.get(k, {})),
    "record": lambda s, k: s.rows.get(k),
    "equal key": lambda s, k: s.floats.get(KEYS.index(k)),
    "converted key": lambda s, k: s.numbers.get(UUID(int=KEYS.index(k))),
    "default": lambda s, k: list(s.lines[k]),
    "counter": lambda s, k: s.counts[k],
    "ordered": lambda s, k: list(s.ordered),
    "set": lambda s, k: k in s.members,
    "deque": lambda s, k: list(s.recent),
    "list": lambda s, k: s.listed,
    "optional": lambda s, k: None if s.maybe is None else s.maybe.get(k, 0),
    "cached": lambda s, k: s.doubled,
    "part": lambda s, k: s.inner.get(k).result(),
    "timer": lambda s, k: s.timer_due_ms(k),
    "expiring": lambda s, k: s.cache.get(k).result(),
    "time": lambda s, k: s.time_ms < s.other.get("until", 0),
    "log index": lambda s, k: s.log_index // 4,
    "index": lambda s, k: list(s.by_group.of(KEYS.index(k))) if hasattr(s, "by_group") else None,
    "index size": lambda s, k: len(s.by_group.of(KEYS.index(k))) if hasattr(s, "by_group") else None,
}


def swap(s, k, n):
    s.plain, s.other = s.other, s.plain


WRITES = [
    *[lambda s, k, n: s.plain.update({k: n})] * 6,
    lambda s, k, n: s.plain.pop(k, None),
    lambda s, k, n: s.plain.update({k: s.plain.pop(k, 0)}),
    lambda s, k, n: s.plain.clear(),
    lambda s, k, n: setattr(s, "plain", {k: n}),
    lambda s, k, n: s.other.update({k: n} | {f"x{i}": n for i in range(MAX_KEYS)}),
    lambda s, k, n: s.other.update(until=s.time_ms + 300),
    lambda s, k, n: s.other.update({k: n}),
    swap,
    lambda s, k, n: setattr(s, "number", n),
    lambda s, k, n: s.nested.setdefault(k, {}).update(n=n),
    lambda s, k, n: s.nested.get(k, {}).clear(),
    lambda s, k, n: s.nested.update({KEYS[n % 3]: s.nested.pop(k, {})}),
    lambda s, k, n: s.rows.update({k: Row(n % 3)}),
    lambda s, k, n: k in s.rows and s.rows[k].tags.append(n),
    lambda s, k, n: k in s.rows and setattr(s.rows[k], "group", n % 3),
    lambda s, k, n: s.rows.pop(k, None),
    lambda s, k, n: (s.rows.clear(), s.rows.update({k: Row(n % 3)})),
    lambda s, k, n: s.floats.update({float(KEYS.index(k)): n}),
    lambda s, k, n: s.numbers.pop(key := UUID(int=KEYS.index(k)), None) or s.numbers.update({str(key): n + 1}),
    lambda s, k, n: s.lines[k].append(n),
    lambda s, k, n: s.lines[k] and s.lines[k].popleft(),
    lambda s, k, n: s.counts.update([k]),
    lambda s, k, n: (s.ordered.setdefault(k, n), s.ordered.move_to_end(k)),
    lambda s, k, n: s.members.symmetric_difference_update({k}),
    lambda s, k, n: (s.recent.append(n), len(s.recent) > 3 and s.recent.popleft()),
    lambda s, k, n: s.listed.append(n),
    lambda s, k, n: setattr(s, "maybe", None if n % 2 else {k: n}),
    lambda s, k, n: s.maybe is not None and s.maybe.update({k: n}),
    lambda s, k, n: s.inner.values.update({k: n}),
    lambda s, k, n: s.after(ms=100 * n, key=k).change([(0, k, n + 1)], False),
    lambda s, k, n: s.cancel_timer(k),
    lambda s, k, n: s.cache.set(k, n, 0.3 if n % 2 else 600).result(),
]


class OnAll(Replicated, name="mixed/1", run_on="all"):
    plain: dict[str, int]
    other: dict[str, int]
    number: int
    nested: dict[str, dict[str, int]]
    rows: dict[str, Row]
    floats: dict[float, int]
    numbers: dict[UUID, int]
    lines: defaultdict[str, deque[int]]
    counts: Counter[str]
    ordered: OrderedDict[str, int]
    members: set[str]
    recent: deque[int]
    listed: list[int]
    maybe: dict[str, int] | None = None
    inner: Inner
    cache: ExpiringDict[str, int]

    @cached_property
    def doubled(self) -> int:
        return 2 * self.plain.get("a", 0)

    @command
    def change(self, steps: list[tuple[int, str, int]], fails: bool) -> None:
        for which, key, number in steps:
            WRITES[which](self, key, number)
        if fails:
            raise ValueError("undone")

    @query
    def read(self, how: str, key: str) -> str:
        return repr(READS[how](self, key))

    @query
    def whole(self) -> dict[str, int]:
        return self.plain


class OnLeader(OnAll, name="mixed/2", run_on="leader"):
    by_group = index(OnAll.rows, lambda row: row.group)


@pytest.mark.slow
@pytest.mark.usefixtures("no_slow_round")
@pytest.mark.parametrize("kind", [OnLeader, OnAll])
@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.thorough
async def test_every_watch_has_the_result_of_a_new_run(kind, seed, tmp_path):
    """Each kind of write occurs, some fail, and a backup is restored, which the follower gets as a snapshot."""
    dice = Random(seed)
    names = ["whole", *((how, key) for how in READS for key in KEYS[:2])]

    def calls(raft):
        app = kind(raft, consistency="stale")
        return [app.whole(), *(app.read(*each) for each in names[1:])]

    async def compare(raft, latest, what):
        results = None
        while results != (results := [await each for each in calls(raft)]):  # a timer may fire meanwhile
            seen = raft.metrics().value.applied_index
            await asyncio.sleep(SETTLE_SECONDS)
            if raft.metrics().value.applied_index == seen and results == latest:
                return
            if raft.metrics().value.applied_index != seen:
                results = None
        assert dict(zip(names, latest, strict=True)) == dict(zip(names, results, strict=True)), (raft.id, what)

    async with memory_cluster(1, ["n2"], machine=kind, seed=seed) as cluster:
        leader, follower = cluster.raft("n1"), cluster.raft("n2")
        order = dice.sample([*range(len(WRITES))] * 2, 2 * len(WRITES))
        backup_at, restore_at = sorted(dice.sample(range(len(order)), 2))
        async with following(calls(leader)) as at_leader, following(calls(follower)) as at_follower:
            for step, first in enumerate(order):
                chosen = [first, *dice.choices(range(len(WRITES)), k=dice.choice((0, 0, 0, 1, 3)))]
                steps = [(which, dice.choice(KEYS), dice.randrange(5)) for which in chosen]
                with suppress(ValueError):
                    await kind(leader).change(steps, dice.random() < 0.1)
                if step == backup_at:
                    backup = await saved(cluster, tmp_path)
                if step == restore_at:
                    await leader.admin.restore(backup)
                await compare(leader, at_leader, steps)
                await compare(follower, at_follower, steps)


# --- what runs again, and when ----------------------------------------------------------------------------------------

runs = Counter()
outside = {"open": False}


@pytest.fixture(autouse=True)
def reset():
    runs.clear()
    outside["open"] = False


class Shop(Replicated, name="shop/1", run_on="all"):
    states: dict[str, int]
    visits: int
    cache: ExpiringDict[str, int]
    jobs: WorkQueue[int]

    @command
    def advance(self, order: str) -> None:
        self.states[order] = self.states.get(order, 0) + 1

    @command
    def visit(self) -> None:
        self.visits += 1

    @query
    def state(self, order: str) -> int:
        runs[order] += 1
        return self.states.get(order, 0)

    @query
    def has_orders(self) -> bool:
        runs["has_orders"] += 1
        return len(self.states) > 0

    @query
    def cached(self, key: str) -> int | None:
        runs[key] += 1
        return self.cache.get(key).result()

    @query
    def is_open(self) -> bool:
        return outside["open"]


@asynccontextmanager
async def one_shop(kind=Shop):
    async with memory_cluster(1, machine=kind) as cluster:
        yield kind(cluster.raft("n1"))


@both_forms(Shop)
@pytest.mark.slow
@pytest.mark.usefixtures("no_slow_round")
async def test_a_write_reruns_only_the_queries_that_read_what_it_has_changed(kind):
    async with one_shop(kind) as shop, following([*map(shop.state, KEYS), shop.has_orders()]) as latest:
        runs.clear()
        await shop.visit()
        await asyncio.sleep(40)
        assert not runs
        await shop.advance("b")
        await asyncio.sleep(1)
        assert (latest, set(runs)) == ([0, 1, 0, True], {"b", "has_orders"})
        runs.clear()
        await shop.advance("other")
        await asyncio.sleep(1)
        assert runs == {"has_orders": 1}


@both_forms(Shop)
@pytest.mark.usefixtures("no_slow_round")
async def test_a_watch_of_an_expiring_key_depends_on_that_key_and_its_expiry(kind, monkeypatch):
    monkeypatch.setattr("raftkit_core.replicated.running.machine.ReplicatedMachine.due_timers", lambda *_: [])
    monkeypatch.setattr("raftkit_core.replicated.running.machine.ReplicatedMachine.next_due_ms", lambda *_: None)
    async with one_shop(kind) as shop:
        await shop.cache.set("a", 1, 5)
        async with following([shop.cached("a")]) as latest:
            runs.clear()
            await shop.cache.set("b", 2, 60)
            await asyncio.sleep(3)
            assert (latest, runs) == ([1], {})
            await asyncio.sleep(2.2)
            assert (latest, await shop.cache.size()) == ([None], 2)


@pytest.mark.usefixtures("no_slow_round")
async def test_a_watch_that_is_polled_runs_no_query_in_vain_and_misses_nothing_between_polls():
    async with memory_cluster(1, machine=Shop) as cluster:
        shop = Shop(cluster.raft("n1"))
        watch = cluster.raft("n1").watch_query({"type": "state", "order": "a"})
        assert [await anext(watch), await watch.take(timeout=1)] == [0, []]
        runs.clear()
        for _ in range(3):
            assert await asyncio.gather(watch.take(timeout=1), shop.advance("b")) == [[], None]
        assert not runs
        await shop.advance("a")
        assert [each.result for each in await watch.take(timeout=1)] == [1]


async def test_the_slow_round_serves_a_query_that_reads_outside_the_state():
    async with one_shop() as shop, following([shop.is_open()]) as latest:
        outside["open"] = True
        await shop.visit()
        await asyncio.sleep(SETTLE_SECONDS)
        assert latest == [True]


@pytest.mark.usefixtures("old_levels_can_be_held", "no_slow_round")
async def test_under_the_oldest_rules_every_entry_reruns_a_query():
    async with memory_cluster(1, machine=Shop, config=Config(hold_levels=True)) as cluster:
        shop = Shop(cluster.raft("n1"))
        async with following([shop.state("a")]) as latest:
            await shop.advance("a")
            await asyncio.sleep(SETTLE_SECONDS)
            assert latest == [1]


@both_forms(Shop)
async def test_a_job_that_closely_follows_another_is_taken_at_once(kind):
    now = asyncio.get_running_loop().time
    async with one_shop(kind) as shop:
        await shop.visit()
        for number in range(3):
            taking = asyncio.ensure_future(shop.jobs.take())
            await asyncio.sleep(0.01)
            began = now()
            await shop.jobs.put(number)
            assert ((await taking).item, now() - began) == (number, pytest.approx(0, abs=0.002))


@pytest.mark.usefixtures("no_slow_round")
async def test_a_result_that_stays_the_same_is_checked_20_times_a_second_and_delays_no_other_method():
    async with one_shop() as shop:
        await shop.advance("b")
        async with following([shop.has_orders(), shop.state("a")]) as latest:
            runs.clear()
            for _ in range(200):
                await shop.advance("b")
                await asyncio.sleep(0.005)
            assert 19 <= runs["has_orders"] <= 22
            await shop.advance("a")
            await asyncio.sleep(0.001)
            assert latest == [True, 1]


async def test_only_a_stale_watch_goes_on_when_its_node_has_lost_the_cluster():
    async with memory_cluster(1, ["n2"], machine=Shop) as cluster:
        follower = cluster.raft("n2")
        async with following([Shop(follower, consistency="stale").state("a")]):
            watch = follower.watch_query({"type": "state", "order": "a"})
            assert await anext(watch) == 0
            waiting = asyncio.ensure_future(anext(watch))
            await cluster.kill("n1")
            with pytest.raises(QuorumNotEnough):
                await asyncio.wait_for(waiting, 8)
