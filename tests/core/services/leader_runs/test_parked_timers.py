"""A timer whose command hits a bug is kept with its error, and runs again when an operator says so."""

import asyncio

import pytest
from tills import everywhere, followers, lead, running

from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected
from raftkit_core.recipes import WorkQueue
from raftkit_core.replicated.leader import machine
from raftkit_core.replicated.tracking import timers

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Release:
    has_bug = True
    runs = 0


class NotHeld(Exception):
    pass


class Seats(Replicated, run_on="leader"):
    held: set[int]
    expired: list[int]

    @command
    def hold(self, seats: list[int], seconds: float = 1, note: str = "") -> None:
        for seat in seats:
            self.held.add(seat)
            self.after(seconds=seconds, key=seat).expire(seat, note)

    @command
    def expire(self, seat: int, note: str) -> None:
        Release.runs += 1
        if seat < 0:
            raise NotHeld
        self.expired.append(seat)
        (self.hled if Release.has_bug else self.held).discard(seat)

    @command
    def sweep(self) -> None:
        self.every(seconds=1, key=0).expire(0, "")

    @command
    def pay(self, seat: int) -> tuple[int | None, bool]:
        return self.timer_due_ms(seat), self.cancel_timer(seat)

    @query
    def gone(self) -> list[int]:
        return self.expired


@pytest.fixture(autouse=True)
def _release():
    Release.has_bug, Release.runs = True, 0


async def test_timers_outlast_a_bug_and_restarts_and_run_once_after_the_fix():
    async with running(machine=Seats) as (cluster, leader):
        await Seats(leader).hold([3, 1, 2])
        await asyncio.sleep(2)
        leader.trigger().snapshot()
        await asyncio.sleep(1)
        for node_id in list(cluster.rafts):
            await cluster.restart(node_id)
        leader = await lead(cluster, followers(cluster, await cluster.leader())[0].id)
        failed = await everywhere(cluster, "failed_timers", of=Seats)
        assert [(each.method, each.due_ms, "'hled'" in each.failure) for each in failed] == [("expire", 0, True)] * 3
        seats = Seats(followers(cluster, leader)[0])
        assert (Release.runs, await seats.retry_timers()) == (3, 3)
        await asyncio.sleep(2)
        assert (Release.runs, await seats.failed_timers()) == (6, failed)

        Release.has_bug = False
        assert await seats.retry_timers("hold") == 0
        assert sorted(await asyncio.gather(seats.retry_timers("expire"), seats.retry_timers())) == [0, 3]
        await asyncio.sleep(2)
        assert await everywhere(cluster, "gone", of=Seats) == [3, 1, 2]
        assert await seats.failed_timers() == []


async def test_status_counts_parked_timers_and_the_cluster_stays_idle():
    async with running(1, machine=Seats) as (_, leader):
        await Seats(leader).hold([1, 2])
        await asyncio.sleep(3)
        before = await leader.status()
        await asyncio.sleep(100)
        after = await leader.status()
        assert (after.failed_timers, after.last_log_index, Release.runs) == (2, before.last_log_index, 2)


async def test_a_retry_leaves_out_what_was_cancelled_replaced_or_dropped():
    async with running(1, machine=Seats) as (_, leader):
        seats = Seats(leader)
        await seats.hold([1, 2, 3, 4])
        await asyncio.sleep(2)
        assert await seats.pay(1) == (None, False)
        await seats.hold([2], seconds=60)
        assert await seats.drop_timer((await seats.failed_timers())[0].id)
        Release.has_bug = False
        assert await seats.retry_timers() == 1
        await asyncio.sleep(2)
        assert await seats.gone() == [4]


async def test_own_refusals_and_repeating_timers_are_not_parked():
    async with running(1, machine=Seats) as (_, leader):
        await Seats(leader).hold([-1])
        await Seats(leader).sweep()
        await asyncio.sleep(3.5)
        assert (Release.runs, await Seats(leader).failed_timers()) == (4, [])


async def test_all_failed_timers_are_kept_and_retried_in_portions(monkeypatch):
    monkeypatch.setattr(machine, "MAX_RETRIED_TIMERS", 4)
    async with running(machine=Seats) as (_, leader):
        seats = Seats(leader)
        await seats.hold(list(range(10)), note="x" * 1000)
        await asyncio.sleep(2)
        Release.has_bug = False
        with pytest.raises(ValueError, match=r"repeat retry_timers\(limit="):
            await seats.retry_timers()
        assert await seats.retry_timers(limit=9) == 4
        monkeypatch.setattr(machine, "MAX_EFFECT_BYTES", 7000)
        assert [await seats.retry_timers(limit=9) for _ in range(3)] == [3, 3, 0]
        await asyncio.sleep(1)
        assert await seats.gone() == list(range(10))


@pytest.mark.slow
@pytest.mark.thorough
async def test_more_than_ten_thousand_failed_timers_are_kept():
    async with running(1, machine=Seats) as (_, leader):
        seats = Seats(leader, timeout=60)
        for first in range(0, 10_500, 500):
            await seats.hold(list(range(first, first + 500)))
        await asyncio.sleep(60)
        assert (await leader.status()).failed_timers == 10_500


async def test_the_limit_of_timers_names_the_failed_ones(monkeypatch):
    monkeypatch.setattr(timers, "MAX_TIMERS", 3)
    async with running(1, machine=Seats) as (_, leader):
        seats = Seats(leader)
        await seats.hold([1, 2, 3])
        with pytest.raises(CommandRejected, match="MAX_TIMERS is 3") as refused:
            await seats.hold([4])
        assert "retry_timers" not in refused.value.hint
        await asyncio.sleep(2)
        with pytest.raises(CommandRejected, match="3 of them have failed") as refused:
            await seats.hold([4])
        assert "retry_timers()" in refused.value.hint
        Release.has_bug = False
        assert await seats.retry_timers() == 3
        await asyncio.sleep(1)
        await seats.hold([4])


class Chain(Replicated, run_on="leader"):
    @command
    def begin(self, size: int, seconds: float, count: int) -> None:
        self.after(ms=1).step(size, seconds, count)

    @command
    def step(self, size: int, seconds: float, count: int) -> None:
        for _ in range(count):
            self.after(seconds=seconds).end("x" * size)

    @command
    def end(self, rest: str) -> None: ...


@pytest.mark.parametrize(
    ("limit", "arguments"),
    [("MAX_TIMER_BYTES", (70_000, 1, 1)), ("MAX_DELAY_MS", (1, 1e12, 1)), ("MAX_TIMERS", (1, 1, 4))],
)
async def test_a_timer_that_schedules_one_beyond_a_limit_is_kept(monkeypatch, limit, arguments):
    monkeypatch.setattr(timers, "MAX_TIMERS", 3)
    async with running(1, machine=Chain) as (_, leader):
        await Chain(leader).begin(*arguments)
        (failed,) = await Chain(leader).failed_timers().until(timeout=5)
        assert (failed.method, limit in failed.failure) == ("step", True)
        assert [each.name for each in (await leader.status()).methods if each.failures] == ["step"]


class OneJob(WorkQueue[str]):
    max_jobs: int = 1


class Reminders(Replicated):
    jobs: OneJob

    @command
    def plan(self) -> None:
        self.jobs.put("first")
        self.after(seconds=1).jobs.put("direct")
        self.after(seconds=2).remind("inner")
        self.after(seconds=3).remind("")

    @command
    def remind(self, user: str) -> None:
        if not user:
            raise NotHeld
        self.jobs.put(user)


async def test_a_timer_that_a_recipe_refuses_is_kept_unlike_one_that_the_class_refuses():
    async with running(machine=Reminders) as (_, leader):
        app, items = Reminders(leader), []
        await app.plan()
        await asyncio.sleep(5)
        failed = [(each.method, "QueueFull" in each.failure) for each in await app.failed_timers()]
        assert sorted(failed) == [("jobs.put", True), ("remind", True)]
        while job := await app.jobs.try_take():
            items.append(job.item)
            await app.jobs.ack(job.receipt)
            await app.retry_timers()
            await asyncio.sleep(1)
        assert (sorted(items), await app.failed_timers()) == (["direct", "first", "inner"], [])
