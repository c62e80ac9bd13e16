"""A command is interrupted where it uses the state: to move to a thread, or because it has been refused."""

import asyncio
import threading
from collections import deque
from contextlib import asynccontextmanager, suppress

import pytest
from tills import running

from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.leader.working_state import WorkingState
from raftkit_core.replicated.running import frozen
from raftkit_core.services.classes.leader_runs.slow_methods import QUICK_RUNS

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SIZE = 1200


class World:
    """What the methods below can reach."""


class Depot(Replicated, run_on="leader"):
    count: int
    amounts: dict[int, int] = dict.fromkeys(range(SIZE), 1)
    tags: set[int]
    events: deque[int]

    @command
    def run(self, is_idle: bool = False) -> str:
        self.count += 1
        return "" if is_idle else repr(World.work(self))

    @query
    def content(self) -> tuple[int, list[int], bool]:
        return self.count, list(self.amounts), is_in_loop()


def is_in_loop():
    return threading.current_thread() is threading.main_thread()


def take_in_loop(seconds):
    World.loop._virtual_now += seconds if is_in_loop() else 0


def wait_for_the_gate():
    World.loop._virtual_now += 0.06
    World.gate.wait(30)


def finish_threads():
    World.gate.set()
    for thread in threading.enumerate():
        if thread.name == "raftkit-command":
            thread.join()


@asynccontextmanager
async def depot(work, quick_runs=0):
    World.loop = asyncio.get_running_loop()
    World.gate = threading.Event()
    World.work = work
    async with running(1, Depot) as (_, World.raft):
        app = Depot(World.raft, timeout=30)
        await asyncio.gather(*(app.run(True) for _ in range(quick_runs)))
        try:
            yield app
        finally:
            finish_threads()


def purge(app):
    amounts = app.amounts
    with suppress(BaseException):
        for key in list(amounts)[:100]:
            take_in_loop(0.009)
            del amounts[key]
    return is_in_loop()


@pytest.mark.parametrize("others", [0, 2])
async def test_a_quick_command_that_turns_slow_moves_to_a_thread_and_takes_effect_once(others):
    async with depot(purge, QUICK_RUNS) as app:
        began = World.loop.time()
        assert await asyncio.gather(app.run(), *(app.run(True) for _ in range(others))) == ["False"] + [""] * others
        assert World.loop.time() - began < 0.2
        count, keys, _ = await app.content()
        assert (count, keys) == (QUICK_RUNS + 1 + others, list(range(100, SIZE)))
        assert [each.calls for each in World.raft.machine.monitor.stats() if each.name == "run"] == [count]


def retry_after_any_exception(app):
    for _ in range(1000):
        with suppress(BaseException):
            for _ in range(20):
                take_in_loop(0.01 * app.amounts[0])
            return is_in_loop()
        take_in_loop(0.01)
    return "gave up"


async def test_a_command_that_retries_after_any_exception_ends_and_takes_effect_once():
    async with depot(retry_after_any_exception, QUICK_RUNS) as app:
        began = World.loop.time()
        assert await app.run() == "False"
        assert World.loop.time() - began < 0.5
        assert (await app.content())[0] == QUICK_RUNS + 1


async def test_a_scan_in_a_command_is_interrupted_and_its_views_work_as_usual():
    def scan(app):
        keys = app.amounts.keys()
        total = sum(take_in_loop(0.0005) or each for each in app.amounts.values())
        return total, is_in_loop(), keys - range(1, SIZE), {-1, 0} - keys, keys == set(range(SIZE)), keys == []

    async with depot(scan, QUICK_RUNS) as app:
        assert await app.run() == repr((SIZE, False, {0}, {-1}, True, False))


async def test_the_sorting_after_an_interruption_does_not_count_against_the_limit(monkeypatch):
    def slowly(state, restore_order=WorkingState.restore_order):
        assert state.get("amounts").lost_order() is not None
        wait_for_the_gate()
        restore_order(state)
        assert state.get("amounts").lost_order() is None

    monkeypatch.setattr(WorkingState, "restore_order", slowly)
    async with depot(purge, QUICK_RUNS) as app:
        call = asyncio.ensure_future(app.run())
        await asyncio.sleep(5)
        finish_threads()
        assert await call == "False"


USES = {
    "attribute": lambda app: lambda _: app.count,
    "dict": lambda app: app.amounts.pop,
    "set": lambda app: app.tags.add,
    "deque": lambda app: app.events.append,
    "timer": lambda app: app.cancel_timer,
}


@pytest.mark.parametrize("name", USES)
async def test_a_refused_command_ends_at_its_next_use_of_the_state(name):
    passed = []

    def work(app):
        use = USES[name](app)
        use(0)
        wait_for_the_gate()
        passed.append(use(1))

    async with depot(work) as app:
        with pytest.raises(CommandRejected, match="has not finished in time"):
            await app.run()
        retry = asyncio.ensure_future(app.run(True))
        await asyncio.sleep(0.01)
        finish_threads()
        await retry
        assert (passed, (await app.content())[0]) == ([], 1)


@pytest.mark.parametrize("is_large", [False, True])
async def test_a_query_has_a_thread_beside_a_command_unless_it_would_copy_much(is_large, monkeypatch):
    monkeypatch.setattr(frozen, "COSTLY_COPY_ITEMS", SIZE - is_large)
    async with depot(lambda _: wait_for_the_gate()) as app:
        await app.content()
        call = asyncio.ensure_future(app.run())
        await asyncio.sleep(0.1)
        assert (await app.content())[2] == is_large
        finish_threads()
        await call
        assert (await app.content())[2]
