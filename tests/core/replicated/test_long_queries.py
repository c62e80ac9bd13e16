"""A long query moves to a thread, sees one state there, and ends with its caller."""

import asyncio
import gc
import sys
import threading
from collections import deque
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

import pytest
from class_forms import both_forms, on_the_leader
from tills import followers, running

from raftkit_core import Config, Replicated, command, query
from raftkit_core.errors import Overloaded, Stopped, WaitTimeout
from raftkit_core.replicated.running import frozen
from raftkit_core.replicated.tracking.shared_view import SharedView
from raftkit_core.requests.queries import QueryCaller, query_caller
from raftkit_core.services.classes import queries
from raftkit_core.util.collector import COLLECTOR

pytestmark = pytest.mark.virtual_time


class World:
    """What the methods below can reach."""


def is_in_loop():
    return threading.current_thread() is threading.main_thread()


def take(seconds):
    World.loop._virtual_now += seconds


def become_long(app):
    """In the event loop, read the state until the interruption. In a thread, wait for the gate."""
    for _ in range(100 if is_in_loop() else 0):
        take(0.004)
        _ = app.version
    World.runs.append("loop" if is_in_loop() else "thread")
    if not is_in_loop() and not World.gate.is_set():
        take(0.006)
        World.gate.wait(30)


def finish_threads():
    World.gate.set()
    for thread in threading.enumerate():
        if thread.name == "raftkit-query":
            thread.join()


@dataclass
class Row:
    tags: list[int]


class Books(Replicated, run_on="all"):
    version: int
    amounts: dict[int, int]
    rows: dict[int, Row]
    groups: dict[int, set[int]]
    events: deque[int]

    @command
    def fill(self, count: int) -> None:
        self.version += 1
        for key in range(count):
            self.amounts[key], self.rows[key] = self.version, Row([self.version])
            self.groups.setdefault(0, set()).add(key)
            self.events.append(key)
        for key in ("a", self.version):
            self.after(seconds=9000 + count, key=key).fill(0)

    @command
    def fail(self) -> None:
        del self.amounts[0]
        raise ValueError

    @query
    def audit(self, is_long: bool = True) -> str:
        if is_long:
            become_long(self)
        timers = self.timer_due_ms("a"), self.timer_due_ms(2)
        found = repr([self.version, self.amounts, [*self.rows.values()], sorted(self.groups[0]), self.events, timers])
        World.ended += is_long
        return found

    @query
    def run(self) -> str:
        return repr(World.work(self))


LeaderBooks = on_the_leader(Books)


@asynccontextmanager
async def books(kind=LeaderBooks, size=3, voters=1, **options):
    World.loop, World.gate, World.runs, World.ended = asyncio.get_running_loop(), threading.Event(), [], 0
    async with running(voters, kind, **options) as (World.cluster, raft):
        await (app := kind(raft, timeout=60)).fill(size)
        await app.audit(False)
        try:
            yield app, raft
        finally:
            finish_threads()


async def ask(app, work):
    World.work = work
    return await app.run()


async def begin(call, token=None):
    query_caller.set(QueryCaller(token))
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0.1)
    return task


@pytest.mark.slow
@both_forms(Books)
async def test_a_long_query_sees_one_state_while_writes_go_on(kind, caplog):
    usual = sys.getswitchinterval()
    async with books(kind, 1010) as (app, _):
        before = await app.audit(False)
        with pytest.raises(ValueError, match=r"^$"):
            await app.fail()
        audit = await begin(app.audit())
        await app.fill(1020)
        await asyncio.sleep(1)
        assert await app.audit(False) != before
        assert sys.getswitchinterval() < usual
        finish_threads()
        assert (await audit, World.runs, sys.getswitchinterval()) == (before, ["thread"], usual)
        assert "the query audit took 1" in caplog.text


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_long_query_outlasts_the_installation_of_a_snapshot():
    async with books(voters=3, config=Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1)) as (app, leader):
        other = followers(World.cluster, leader)[0]
        before, audit = await app.audit(False), await begin(LeaderBooks(other, timeout=60).audit())
        World.cluster.hub.isolate(other.id)
        await app.fill(5)
        await asyncio.sleep(10)
        leader.trigger().snapshot()
        await asyncio.sleep(1)
        World.cluster.hub.heal()
        await asyncio.sleep(5)
        assert other.counters().snapshots == 1
        finish_threads()
        assert await audit == before


SCANS = "amounts", "amounts.keys", "amounts.values", "amounts.items", "rows.values", "events", "groups"


@pytest.mark.slow
@pytest.mark.parametrize("scan", SCANS)
async def test_every_scan_is_interrupted_even_if_the_method_catches_that(scan):
    def work(app):
        name, _, view = scan.partition(".")
        items = app.groups[0] if name == "groups" else getattr(app, name)
        try:
            return len([take(0.001 * is_in_loop()) for _ in (getattr(items, view)() if view else items)])
        except BaseException:
            return -1

    async with books(size=200) as (app, _):
        await ask(app, id)
        began = World.loop.time()
        assert await ask(app, work) == "200"
        assert World.loop.time() - began < 0.15


@pytest.mark.parametrize("size", [1, 17, 400])
async def test_the_views_of_a_dict_behave_as_in_plain_python(size):
    def use(amounts):
        keys, values, items = views = amounts.keys(), amounts.values(), amounts.items()
        sets = keys & {0}, [0] & keys, keys - {0}, {-1} | keys, keys ^ keys, items & items
        tests = keys == set(amounts), keys <= {0}, keys.isdisjoint([0]), 1 in values, 0 in items, keys.mapping[0]
        return [(each, len(each), [*each], [*reversed(each)]) for each in views], [*map(sorted, sets)], tests

    async with books(size=size) as (app, _):
        for _ in ("in a thread", "in the loop"):
            assert await ask(app, lambda app: use(app.amounts)) == repr(use(dict.fromkeys(range(size), 1)))


@pytest.mark.parametrize(("copy_seconds", "places"), [(0.009, "TLTTT"), (0.025, "TLLTT"), (0.2, "TLLLT")])
async def test_a_method_with_expensive_copies_stays_longer_in_the_loop(copy_seconds, places, monkeypatch):
    def copy_of(view, live, copy=SharedView.copy_of):
        take(copy_seconds)
        return copy(view, live)

    def work(ms, app):
        for _ in range(ms):
            take(0.001 * is_in_loop())
            _ = app.amounts
        return is_in_loop()

    async with books() as (app, _):
        monkeypatch.setattr(SharedView, "copy_of", copy_of)
        monkeypatch.setattr(frozen, "thread_time", World.loop.time)
        monkeypatch.setattr(queries, "QUERY_BLOCK_SECONDS", 1)
        found = [await ask(app, partial(work, ms)) for ms in (1, 18, 45, 95, 105)]
        assert found == [repr(place == "L") for place in places]


async def test_a_method_has_a_thread_at_first_and_after_it_has_blocked_the_loop():
    async def in_loop(seconds):
        return await ask(app, lambda app: (take(seconds * is_in_loop()), app.version, is_in_loop())[2]) == "True"

    async with books() as (app, _):
        assert [await in_loop(each) for each in (0, 0, 0.1, 0.3)] == [False, True, True, True]
        assert [await in_loop(0) for _ in range(33)] == [False] * 32 + [True]


async def test_first_calls_that_come_together_all_stay_out_of_the_loop():
    async with books() as (app, _):
        World.work = lambda app: is_in_loop() or become_long(app)
        calls = [await begin(app.run()) for _ in range(4)]
        finish_threads()
        assert await asyncio.gather(*calls) == ["None"] * 4


@pytest.mark.slow
@pytest.mark.thorough
async def test_one_token_leaves_room_for_others_and_each_method_can_have_a_thread():
    async with books() as (app, _):
        calls = []
        for token, more, threads in (("a", 34, 2), (None, 34, 4)):
            calls += [await begin(app.audit(), token) for _ in range(more)]
            assert len(World.runs) == threads
            with pytest.raises(Overloaded, match="audit"):
                await app.audit()
        assert await ask(app, lambda app: app.version) == "1"
        quick = await app.audit(False)
        finish_threads()
        assert set(await asyncio.gather(*calls)) == {quick}


@pytest.mark.slow
@pytest.mark.parametrize("error", [WaitTimeout, asyncio.CancelledError, Stopped])
async def test_a_query_ends_at_its_next_read_when_nobody_waits_and_is_stuck_until_then(error, caplog):
    async with books() as (app, raft):
        audit = await begin(LeaderBooks(raft, timeout=3).audit(), "a")
        if error is Stopped:
            await raft.shutdown()
        elif error is asyncio.CancelledError:
            audit.cancel()
        with pytest.raises(error):
            await audit
        await asyncio.sleep(1.1)
        assert [each.name for each in raft.machine.monitor.stats() if each.stuck] == ["audit"]
        assert "audit() is stuck at test_long_queries.py:" in caplog.text
        finish_threads()
        assert World.ended == 0
        assert error is Stopped or await app.audit()


@pytest.fixture
def freezing(monkeypatch):
    """As with ``freeze_gc``, but the test process is not collected, frozen or unfrozen."""
    monkeypatch.setattr(COLLECTOR, "_freezing", {0})
    monkeypatch.setattr(COLLECTOR, "_collect", lambda: None)
    monkeypatch.setattr(COLLECTOR, "sweep", lambda: None)


async def test_without_freeze_gc_a_scan_leaves_the_thresholds_alone():
    async with books(size=1000) as (app, _):
        assert await ask(app, lambda app: list(app.rows.values()) and gc.get_threshold()) == repr(gc.get_threshold())


async def test_a_scan_puts_off_collections_only_until_it_ends(freezing):
    usual = gc.get_threshold()
    async with books(size=1000) as (app, _):
        assert await ask(app, lambda app: list(app.rows.values()) and gc.get_threshold()[0]) == "500000"
        assert gc.get_threshold() == usual
        with pytest.raises(ZeroDivisionError):
            await ask(app, lambda app: len(list(app.rows.values())) / 0)
        assert gc.get_threshold() == usual


async def test_settings_that_the_host_makes_during_a_scan_are_kept(freezing, request):
    request.addfinalizer(partial(gc.set_threshold, *gc.get_threshold()))
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval() + 1e-7))
    async with books(size=1000) as (app, _):
        scan = await begin(ask(app, lambda app: (len(list(app.rows.values())), become_long(app))))
        gc.set_threshold(4321, 5)
        sys.setswitchinterval(0.003)
        finish_threads()
        await scan
        assert (gc.get_threshold()[:2], sys.getswitchinterval()) == ((4321, 5), pytest.approx(0.003))


async def test_a_stuck_scan_does_not_put_off_collections_for_ever(freezing):
    usual = gc.get_threshold()
    async with books(size=1000) as (app, _):
        stuck = await begin(ask(app, lambda app: (list(app.rows.values()), become_long(app))))
        assert gc.get_threshold() != usual
        stuck.cancel()
        await asyncio.sleep(1.1)
        assert gc.get_threshold() == usual


async def test_a_scan_that_is_stuck_when_its_node_stops_does_not_postpone_collections(freezing):
    usual = gc.get_threshold()
    async with books(size=1000) as (app, raft):
        stuck = await begin(ask(app, lambda app: (list(app.rows.values()), become_long(app))))
        stuck.cancel()
        await asyncio.sleep(0)
        began = World.loop.time()
        assert gc.get_threshold() != usual
        await raft.shutdown()
        assert World.loop.time() - began < queries.STUCK_SECONDS
        assert gc.get_threshold() == usual


@pytest.mark.slow
@pytest.mark.parametrize("in_thread", [False, True])
async def test_an_iterator_that_outlives_its_query_does_not_put_off_collections(in_thread, freezing):
    def read_half(app):
        if in_thread:
            become_long(app)
        World.rest = iter(app.rows.values())
        return len(list(islice(World.rest, 500)))

    usual = gc.get_threshold()
    async with books(size=1000) as (app, _):
        World.gate.set()
        assert await ask(app, read_half) == "500"
        with suppress(RuntimeError):  # the copy of a thread is emptied at its end
            list(World.rest)
        assert gc.get_threshold() == usual


async def test_a_long_query_gets_a_current_time_without_running_twice():
    async with books() as (app, _):
        World.gate.set()
        await ask(app, id)
        first = int(await ask(app, lambda app: (app.time_ms, app.version, become_long(app))[0]))
        await asyncio.sleep(10)
        assert int(await ask(app, lambda app: become_long(app) or app.time_ms)) - first > 9900
        assert World.runs == ["thread"] * 2


@pytest.mark.slow
async def test_a_long_watched_query_pauses_in_proportion():
    async with books() as (app, _):
        World.gate.set()
        await anext(watch := app.audit().watch())
        World.gate.clear()
        await app.fill(1)
        second = await begin(anext(watch))
        await asyncio.sleep(6)
        finish_threads()
        assert (await second).startswith("[2,")
        await app.fill(1)
        began = World.loop.time()
        assert (await anext(watch)).startswith("[3,")
        assert 50 < World.loop.time() - began < 60


@pytest.mark.parametrize("has_gil", [True, False])
async def test_a_setting_or_a_python_without_the_gil_keeps_all_queries_in_the_loop(has_gil, monkeypatch):
    monkeypatch.setattr("raftkit_core.services.classes.queries._has_gil", lambda: has_gil)
    async with books(config=Config(query_threads=not has_gil)) as (app, _):
        await app.audit()
        assert World.runs == ["loop"]
        assert await ask(app, lambda app: type(app.amounts.keys())) == repr(type({}.keys()))


@pytest.mark.slow
async def test_a_watch_does_not_pause_for_its_wait_for_a_thread():
    async with books() as (app, _):
        World.gate.set()
        await anext(watch := app.audit().watch())
        World.gate.clear()
        reports = [await begin(app.audit()) for _ in range(4)]
        await app.fill(1)
        second = await begin(anext(watch))
        await asyncio.sleep(6)
        finish_threads()
        await asyncio.gather(second, *reports)
        await app.fill(1)
        assert (await asyncio.wait_for(anext(watch), 1)).startswith("[3,")


async def test_a_burst_of_first_calls_is_answered_and_returns_to_the_loop():
    async with books() as (app, _):
        World.work = lambda app: is_in_loop() or become_long(app)
        calls = await begin(asyncio.gather(*(app.run() for _ in range(200))))
        finish_threads()
        assert (await calls).count("True") == 196


@pytest.mark.slow
async def test_first_calls_wait_beyond_the_limit_only_briefly():
    async with books() as (app, _):
        World.work = become_long
        calls = asyncio.gather(*(app.run() for _ in range(70)), return_exceptions=True)
        await asyncio.sleep(1.5)
        finish_threads()
        assert [type(each) for each in await calls] == [str] * 68 + [Overloaded] * 2


async def test_a_query_stays_in_the_loop_while_the_state_lags_behind_the_level(monkeypatch):
    async with books() as (app, raft):
        with monkeypatch.context() as before_the_first_snapshot:
            before_the_first_snapshot.setattr(raft.machine, "system_level", 1)
            raft.machine.reset()
        assert await ask(app, lambda app: (app.version, is_in_loop())) == "(0, True)"
