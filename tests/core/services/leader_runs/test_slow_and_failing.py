"""A slow command fails its caller and deposes no leader. A timer that fails is put off, listed, and can be dropped."""

import asyncio
import re
import threading
from dataclasses import dataclass

import pytest
from tills import RUNS, ProcessEnds, Till, allow_crashes, everywhere, followers, lead, running

from raftkit_core import command
from raftkit_core.admin.health import ClusterStatus, verdict
from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.tracking import timers
from raftkit_core.services.classes.leader_runs import runner
from raftkit_core.services.classes.leader_runs.slow_methods import QUICK_RUNS
from raftkit_core.state_machine.effects import MAX_EFFECT_BYTES

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class World:
    """What the methods below can reach."""

    loop: asyncio.AbstractEventLoop
    gate: threading.Event
    in_loop: list[bool]
    is_mended: bool
    stalls: list[float]


@pytest.fixture(autouse=True)
def _world(monkeypatch):
    allow_crashes(monkeypatch)
    monkeypatch.setattr(timers, "RETRY_MS", (6000, 60_000))
    World.gate, World.in_loop, World.is_mended, World.stalls = threading.Event(), [], False, []
    yield
    World.gate.set()


def take(seconds):
    """Take ``seconds`` if this blocks the event loop. In a thread, take until the test opens the gate."""
    World.in_loop.append(is_in_loop := threading.current_thread() is threading.main_thread())
    World.loop._virtual_now += seconds if is_in_loop else 0.06
    if not is_in_loop:
        World.gate.wait(30)


class Slow(Till):
    @command
    def work(self, seconds: float) -> int:
        self.count += 100
        if seconds and not World.is_mended:
            take(seconds)
        return self.count

    @command
    def stall(self, bonus: list[int]) -> int:
        """The whole process stands still for the next of ``World.stalls``."""
        World.in_loop.append(threading.current_thread() is threading.main_thread())
        World.loop._virtual_now += World.stalls.pop() if World.stalls else 0
        self.count += bonus.pop() if bonus else 0
        return self.count

    @command
    def crash(self) -> None:
        RUNS["crash"] += 1
        raise ProcessEnds

    @command
    def grow(self) -> None:
        self.store("large", 1 if World.is_mended else MAX_EFFECT_BYTES).result()

    @command
    def plan(self, what: str) -> None:
        later = self.after(seconds=1)
        later.work(3) if what == "work" else getattr(later, what)()
        self.after(seconds=1).sell()

    @command
    def plan_many(self, count: int, poisoned: int, ms: int = 100) -> None:
        for number in range(count):
            self.after(ms=ms).crash() if number == poisoned else self.after(ms=ms).sell()


def term_of(raft):
    return raft.metrics().value.current_term


async def finish_threads():
    World.gate.set()
    for thread in threading.enumerate():
        if thread.name == "raftkit-command":
            thread.join()


@pytest.mark.parametrize("in_session", [False, True])
async def test_a_method_that_is_too_slow_fails_its_caller_without_an_election(in_session):
    World.loop = asyncio.get_running_loop()
    async with running(machine=Slow) as (cluster, leader):
        other, term = followers(cluster, leader)[0], term_of(leader)
        async with other.open_session() as session:
            slow = asyncio.ensure_future(Slow(session if in_session else other).work(3))
            await asyncio.sleep(0.3)
            behind = asyncio.ensure_future(Slow(other).sell())
            assert await Slow(leader).sold() == 0
            with pytest.raises(CommandRejected, match=r"work\(\) has not finished in time.*election_timeout_max_ms"):
                await slow
            await behind
            with pytest.raises(CommandRejected, match="is still running an earlier call"):
                await Slow(other).work(3)
            await finish_threads()
            assert await Slow(other).work(0) == await everywhere(cluster, "sold") == 101
        assert (term_of(leader), World.in_loop) == (term, [False])


async def test_a_method_that_is_slow_but_in_time_takes_effect_behind_the_entries_that_passed_it():
    World.loop = asyncio.get_running_loop()
    async with running(machine=Slow) as (cluster, leader):
        slow = asyncio.ensure_future(Slow(leader).work(3))
        await asyncio.sleep(0.1)
        async with leader.lock("door"):
            await finish_threads()
            assert await slow == await everywhere(cluster, "sold") == 100


async def test_a_slow_write_whose_session_has_closed_meanwhile_is_undone():
    World.loop = asyncio.get_running_loop()
    async with running(machine=Slow) as (cluster, leader):
        session = await leader.open_session()
        slow = asyncio.ensure_future(Slow(session).work(3))
        await asyncio.sleep(0.1)
        behind = asyncio.ensure_future(Slow(leader).sell())
        await session._send_close(1)
        await finish_threads()
        await asyncio.gather(slow, return_exceptions=True)
        await behind
        assert await everywhere(cluster, "sold") == 1


@pytest.mark.thorough
async def test_a_quick_method_that_turns_slow_blocks_one_leader_only():
    World.loop = asyncio.get_running_loop()
    async with running(machine=Slow) as (cluster, first):
        for node_id in (followers(cluster, first)[0].id, first.id):
            leader = await lead(cluster, node_id)
            for _ in range(QUICK_RUNS):
                await Slow(leader).work(0)
        async with leader.open_session() as session:
            with pytest.raises(CommandRejected, match=r"work\(\) .*election_timeout_max_ms"):
                await Slow(session).work(3)
            await asyncio.sleep(2)
            await lead(cluster, followers(cluster, first)[0].id)
            with pytest.raises(CommandRejected, match="has not finished in time"):
                await Slow(session).work(3)  # as a retry would arrive
        assert World.in_loop[0]
        assert not any(World.in_loop[1:])
        assert await everywhere(cluster, "sold") == 2 * QUICK_RUNS * 100


async def test_a_quick_method_that_turns_slow_fails_a_caller_without_a_session():
    World.loop = asyncio.get_running_loop()
    async with running(machine=Slow) as (cluster, leader):
        for _ in range(QUICK_RUNS):
            await Slow(leader).work(0)
        slow, _ = await asyncio.gather(Slow(leader).work(3), Slow(leader).sell(), return_exceptions=True)
        assert "work() took 3000 ms" in str(slow)
        assert await everywhere(cluster, "sold") // 100 == QUICK_RUNS


async def test_the_time_for_which_the_process_was_stopped_does_not_count_for_a_thread():
    World.loop = asyncio.get_running_loop()
    async with running(1, machine=Slow) as (_, leader):
        work = asyncio.ensure_future(Slow(leader).work(3))
        await asyncio.sleep(0.1)
        World.loop._virtual_now += 3
        await finish_threads()
        assert await work == 100


async def test_a_quick_command_is_not_refused_because_the_process_was_stopped():
    World.loop = asyncio.get_running_loop()
    async with running(1, machine=Slow) as (_, leader):
        for _ in range(QUICK_RUNS):
            await Slow(leader).stall([])
        World.stalls = [3]
        assert await Slow(leader).stall([1]) == 1
        for _ in range(QUICK_RUNS + 1):
            await Slow(leader).stall([])
        assert World.in_loop[-1]


@pytest.mark.thorough
async def test_timers_of_a_quick_method_need_no_thread_and_a_slow_one_blocks_one_leader_only():
    World.loop = asyncio.get_running_loop()
    async with running(machine=Slow) as (cluster, first):
        World.is_mended = True
        for node_id in [each.id for each in cluster.rafts.values() if each is not first] + [first.id]:
            leader = await lead(cluster, node_id)
            await asyncio.gather(*[Slow(leader).plan("work") for _ in range(QUICK_RUNS)])
            await asyncio.sleep(1.2)
        World.is_mended = False
        await Slow(leader).plan("work")
        await asyncio.sleep(0.9)
        cluster.hub.pre_hook = lambda src, dst, kind, message: "drop" if World.in_loop and src == leader.id else None
        await asyncio.sleep(6)
        (timer,) = await Slow(followers(cluster, leader)[0]).failed_timers()
        assert (timer.method, World.in_loop) == ("work", [True, False, False])


@pytest.mark.parametrize(("method", "failure"), [("work", "has not finished in time"), ("grow", "MAX_EFFECT_BYTES")])
@pytest.mark.parametrize("end", ["drop", "mend"])
@pytest.mark.thorough(unless="mend-work-has not finished in time")
async def test_a_refused_timer_is_listed_until_it_is_dropped_or_succeeds(method, failure, end):
    World.loop = asyncio.get_running_loop()
    async with running(machine=Slow) as (cluster, leader):
        slow, term = Slow(followers(cluster, leader)[0]), term_of(leader)
        await slow.plan(method)
        await asyncio.sleep(3)
        (timer,) = await everywhere(cluster, "failed_timers", of=Slow)
        assert (timer.method, await slow.sold(), term_of(leader)) == (method, 1, term)
        assert failure in timer.failure
        World.is_mended = True
        if end == "drop":
            assert [await slow.drop_timer(timer.id) for _ in range(2)] == [True, False]
        await asyncio.sleep(6)
        assert await slow.failed_timers() == []
        assert (await everywhere(cluster, "sold") == 1) == (end == "drop")


async def test_the_threads_of_timers_that_never_end_are_bounded(monkeypatch):
    monkeypatch.setattr(runner, "STUCK_TIMERS_MAX", 2)
    World.loop = asyncio.get_running_loop()
    async with running(1, machine=Slow) as (_, leader):
        for _ in range(3):
            await Slow(leader).plan("work")
        await asyncio.sleep(4)
        assert len(World.in_loop) == 2
        assert [timer.method for timer in await Slow(leader).failed_timers()].count("work") == 3


@pytest.mark.thorough
async def test_a_timer_that_ends_the_process_is_put_off_by_the_third_leader():
    async with running(5, machine=Slow) as (cluster, leader):
        await Slow(leader).plan("crash")
        await asyncio.sleep(4)
        stopped = [node_id for node_id, raft in cluster.rafts.items() if raft.fatal]
        assert len(stopped) == RUNS["crash"] == 2
        for node_id in list(cluster.rafts):
            await cluster.restart(node_id)
        slow = Slow(await cluster.leader())
        (timer,) = await slow.failed_timers()
        assert "stopped while it ran crash()" in timer.failure
        assert await slow.drop_timer(timer.id)
        await asyncio.sleep(7)
        assert (RUNS["crash"], await everywhere(cluster, "sold")) == (2, 1)


async def test_only_the_timer_that_ends_the_process_is_put_off_among_many():
    async with running(5, machine=Slow) as (cluster, leader):
        await Slow(leader).plan_many(12, 7)
        await leader.transfer_leader(followers(cluster, leader)[0].id)
        await asyncio.sleep(4)
        slow = Slow(next(raft for raft in cluster.rafts.values() if not raft.fatal))
        assert [timer.method for timer in await slow.failed_timers()] == ["crash"]
        assert (RUNS["crash"], await slow.sold()) == (2, 11)


@pytest.mark.thorough
async def test_a_new_leader_marks_its_timers_in_few_rounds():
    async with running(machine=Slow) as (cluster, leader):
        cluster.hub.latency = 0.045
        await Slow(leader).plan_many(100, -1, 800)
        await leader.transfer_leader(followers(cluster, leader)[0].id)
        await asyncio.sleep(2.2)
        assert await Slow(leader).sold() == 100


@pytest.mark.thorough
async def test_a_timer_that_goes_on_ending_the_process_waits_longer_each_time():
    async with running(machine=Slow) as (cluster, leader):
        await Slow(leader).plan("crash")
        for _ in range(4):
            await asyncio.sleep(4)
            for node_id in [node_id for node_id, raft in cluster.rafts.items() if raft.fatal]:
                await cluster.restart(node_id)
        (timer,) = await Slow(await cluster.leader()).failed_timers()
        assert (RUNS["crash"], timer.due_ms // 60_000) == (3, 1)


async def test_a_stuck_command_degrades_the_cluster_until_it_ends(caplog):
    World.loop = asyncio.get_running_loop()
    async with running(1, machine=Slow) as (_, leader):

        async def health():
            status = await leader.status()
            return ": ".join(verdict(ClusterStatus(status, {status.id: status}, {})))

        with pytest.raises(CommandRejected):
            await Slow(leader).work(3)
        assert re.fullmatch(r"degraded: .*the command work\(\) is stuck on n1", await health())
        assert "work() is stuck at test_slow_and_failing.py:" in caplog.text
        await finish_threads()
        assert (await health()).startswith("healthy")
        (work,) = [each for each in (await leader.status()).methods if each.calls]
        assert (work.name, work.failures, work.last_failure) == ("work", 1, "too slow")
        assert work.longest_seconds > 1


async def test_slow_commands_are_named_in_the_log_and_counted(caplog):
    World.loop = asyncio.get_running_loop()
    async with running(machine=Slow) as (_, leader):
        await Slow(leader).sell()
        World.stalls = [0.3]
        await Slow(leader).stall([])
        with pytest.raises(CommandRejected):
            await Slow(leader).work(3)
        await finish_threads()
        assert leader._core.stalls.figures.slow_commands == {"stall": 1, "work": 1}
    assert "the command stall took " in caplog.text
    assert "the command work has not finished in time" in caplog.text


@dataclass
class Checked:
    text: str

    def __post_init__(self):
        if self.text.startswith("slow"):
            take(3)


class Loading(Slow):
    @command
    def load(self, row: Checked) -> tuple[int, bool]:
        self.count += 1
        return self.count, threading.current_thread() is threading.main_thread()


async def test_a_large_call_of_a_quick_method_is_decoded_and_run_in_a_thread_and_keeps_its_place():
    World.loop = asyncio.get_running_loop()
    async with running(machine=Loading) as (_, leader):
        small, large = Checked(""), Checked("")
        large.text = "slow" * 1000
        for _ in range(2 * QUICK_RUNS):
            before, _ = await Loading(leader).load(small)
        calls = asyncio.gather(*(Loading(leader).load(row) for row in (small, large, small)))
        await asyncio.sleep(0.2)
        assert (World.in_loop, await Loading(leader).sold()) == ([False], before + 1)
        await finish_threads()
        assert await calls == [(before + 1, True), (before + 2, False), (before + 3, True)]
