"""``WorkQueue`` behaves like a plain list of jobs, and wakes only as many workers as it needs."""

import asyncio
import time
from dataclasses import dataclass
from itertools import count
from operator import attrgetter
from random import Random

import pytest
from seeding import seeds

from core.recipes.driven import Driven
from raftkit_core import Replicated, command
from raftkit_core.errors import CommandRejected, LevelTooLow, OutcomeUnknown, RaftError, Unreachable, WaitTimeout
from raftkit_core.recipes import DeadLetter, QueueCounts, QueueFull, WorkQueue, work_queue
from raftkit_core.replicated.leader.working_timers import WorkingTimers
from raftkit_core.replicated.machine import machine_type
from raftkit_core.state_machine.levels import Levels
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster

SEEDS = seeds(6)
TIMED_OUT = "the visibility timeout has passed"


@dataclass
class Job:
    number: int


class App(Replicated, run_on="all"):
    jobs: WorkQueue[Job]


class Served(App, run_on="leader"):
    """The form in which real nodes run it."""


@dataclass
class Modelled:
    id: int
    item: Job
    priority: int
    max_attempts: int
    attempts: int = 0
    state: str = "ready"
    since: int = 0
    """Orders the jobs by their last change."""
    due_ms: int | None = None
    receipt: str | None = None
    reason: str = ""


class Model:
    """All jobs in one list, which each operation searches."""

    def __init__(self):
        self.jobs, self.now_ms, self._changes = [], 0, count()

    def move(self, job, state, after_ms=None):
        job.state, job.since, job.due_ms = state, next(self._changes), after_ms and self.now_ms + after_ms

    def offer(self, job, delay_ms):
        self.move(job, "delayed" if delay_ms else "ready", delay_ms or None)

    def fail(self, job, delay_ms, reason):
        job.reason = reason
        self.offer(job, delay_ms) if job.attempts < job.max_attempts else self.move(job, "dead")

    def having(self, state):
        return sorted((job for job in self.jobs if job.state == state), key=lambda job: job.since)

    def taken_with(self, receipt):
        return next((job for job in self.having("taken") if job.receipt == receipt), None)

    def advance(self, ms):
        self.now_ms += ms
        due = (job for job in self.jobs if job.due_ms is not None and job.due_ms <= self.now_ms)
        for job in sorted(due, key=lambda job: (job.due_ms, job.since)):
            self.offer(job, 0) if job.state == "delayed" else self.fail(job, 0, TIMED_OUT)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough(keep_one_in=4)
async def test_random_operations_agree_with_a_model(seed):
    random, driven, model, receipts = Random(seed), Driven(App), Model(), ["", "1-x"]
    jobs = App(driven).jobs
    for step in range(300):
        delay_ms, visible_ms = random.choice((0, 0, 500, 2000)), random.choice((500, 1000, 3000))
        job = model.taken_with(receipt := random.choice(receipts[-4:]))
        match random.randrange(13):
            case 0 | 1:
                priority, attempts = random.choice((-100, 0, 0, 7)), random.randint(1, 3)
                job_id = jobs.put(Job(step), priority=priority, delay=delay_ms / 1000, max_attempts=attempts).result()
                model.jobs.append(job := Modelled(job_id, Job(step), priority, attempts))
                model.offer(job, delay_ms)
            case 2 | 3 | 4:
                taken = jobs.try_take(visibility_timeout=visible_ms / 1000).result()
                job = max(model.having("ready"), key=lambda job: job.priority, default=None)
                assert (taken and (taken.id, taken.item, taken.attempt)) == (
                    job and (job.id, job.item, job.attempts + 1)
                )
                if job:
                    job.attempts, job.receipt = taken.attempt, taken.receipt
                    model.move(job, "taken", visible_ms)
                    receipts.append(taken.receipt)
            case 5:
                assert jobs.ack(receipt).result() == bool(job)
                job and model.jobs.remove(job)
            case 6:
                assert jobs.nack(receipt, delay=delay_ms / 1000, reason="broken").result() == bool(job)
                job and model.fail(job, delay_ms, "broken")
            case 7:
                assert jobs.extend(receipt, visible_ms / 1000).result() == bool(job)
                job and model.move(job, "taken", visible_ms)
            case 8 | 9:
                driven.advance(ms := random.choice((1, 499, 500, 1000)))
                model.advance(ms)
            case 10 if model.jobs:
                job, revives = random.choice(model.jobs), random.random() < 0.5
                assert (jobs.revive if revives else jobs.discard)(job.id).result() == (job.state == "dead")
                if job.state == "dead":
                    job.attempts = 0
                    model.offer(job, 0) if revives else model.jobs.remove(job)
            case 11 if random.random() < 0.2:
                await driven.restart()
            case 12 if model.jobs:
                job = random.choice(model.jobs)
                assert jobs.cancel(job.id).result() == (job.state in ("ready", "delayed"))
                if job.state in ("ready", "delayed"):
                    model.jobs.remove(job)
                    assert not jobs.cancel(job.id).result()
        counts = [len(model.having(state)) for state in ("ready", "delayed", "taken", "dead")]
        assert jobs.counts().result() == QueueCounts(*counts, waiting=0), step
        assert driven.timer_count() == counts[1] + counts[2]
    dead = [DeadLetter(job.id, job.item, job.priority, job.attempts, job.reason) for job in model.having("dead")]
    assert jobs.dead_letters().result() == dead


def test_limits_and_bad_arguments_are_refused_by_name(monkeypatch):
    class Small(WorkQueue[int], run_on="all"):
        max_jobs: int = 1

    monkeypatch.setattr(work_queue, "MAX_WAITERS", 2)
    small = Small(driven := Driven(Small))
    for token in "ab":
        small._claim(token, 30, True).result()
    with pytest.raises(QueueFull, match="MAX_WAITERS"):
        small.take().result()
    driven.advance(60_000)
    small._claim("c", 30, True).result()
    assert [small._is_waiting(token).result() for token in "abc"] == [False, True, True]
    small.put(1).result()
    for call, error, text in [
        (lambda: small.put(2), QueueFull, "max_jobs = 1"),
        (lambda: small.put(2, priority=101), ValueError, "MAX_PRIORITY"),
        (lambda: small.put(2, max_attempts=0), ValueError, "max_attempts"),
        (lambda: small.put(2, delay=float("nan")), ValueError, "delay"),
        (lambda: small.take(visibility_timeout=0), ValueError, "visibility_timeout"),
        (lambda: small.take(timeout=-1), ValueError, "timeout"),
        (lambda: small.dead_letters(1001), ValueError, "MAX_LISTED"),
    ]:
        with pytest.raises(error, match=text):
            call().result()
    assert small.counts().result().ready == 1


def test_cancelled_ids_behind_a_ready_job_do_not_pile_up(monkeypatch):
    monkeypatch.setattr(work_queue, "SPARE_CANCELLED", 3)
    driven = Driven(App)
    jobs = App(driven).jobs
    kept = [jobs.put(Job(0)).result()]
    for number in range(1, 60):
        job_id = jobs.put(Job(number)).result()
        kept.append(job_id) if number % 20 == 0 else jobs.cancel(job_id).result()
        assert len(driven.machine.state.jobs._ready[0]) <= 2 * len(kept) + 4
    assert [jobs.try_take().result().id for _ in kept] == kept
    assert jobs.try_take().result() is None


def test_a_subclass_keeps_its_own_meaning_of_cancel():
    class Refunds:
        @command
        def cancel(self, reason: str) -> str:
            return reason

    class WithCommand(WorkQueue[int], Refunds, run_on="all"):
        pass

    class WithAttribute(WorkQueue[int]):
        cancel: bool

    assert rehearse(WithCommand).cancel("late").result() == "late"
    assert "command[cancel]" in Levels.of(machine_type(WithCommand)()).description(1)
    assert "cancel" in WithAttribute.__raftkit__.attributes.keys() - WithAttribute.__raftkit__.methods.keys()


class Cancelling(App):
    @command
    def cancel_now(self, job_id: int) -> bool:
        return self.jobs.cancel(job_id).result()

    @command
    def cancel_later(self, job_id: int) -> None:
        self.after(ms=1).jobs.cancel(job_id)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("name", "error"),
    [("jobs.cancel", LevelTooLow), ("cancel_now", CommandRejected), ("cancel_later", CommandRejected)],
)
@pytest.mark.thorough(unless="cancel_later-CommandRejected")
async def test_cancel_is_refused_at_the_level_of_0_1_14_and_lets_the_next_one_begin(name, error, monkeypatch):
    monkeypatch.setattr(ClusterLevels, "to_begin_at", lambda self, founders: {"system/1": 4})
    async with memory_cluster(3, machine=Cancelling) as cluster:
        app = Cancelling(await cluster.leader())
        job_id = await app.jobs.put(Job(1))
        with pytest.raises(error, match=r"cancel\(\) needs level 5 of system/1"):
            await attrgetter(name)(app)(job_id)
        await asyncio.sleep(1)
        assert (await app.jobs.counts()).ready == 1
        await attrgetter(name)(app)(job_id)
        await app.jobs.counts().until(lambda counts: counts.ready == 0, timeout=1)


def test_cancel_is_no_part_of_the_description_that_nodes_compare():
    class Later(Replicated, new_in={2: ["jobs"]}, run_on="all"):
        jobs: WorkQueue[Job]

    described = Levels.of(machine_type(Later)()).description(2)
    assert "command[jobs.put]" in described
    assert not [path for path in described if "cancel" in path]


@pytest.mark.virtual_time
async def test_a_worker_that_retries_at_once_does_not_spin_while_its_node_is_down():
    async with memory_cluster(1, machine=Served) as cluster:
        jobs = Served(cluster.raft("n1")).jobs
        await cluster.kill("n1")
        began = cluster.clock.monotonic()
        for timeout in (None, 60, 0.25, 0):
            with pytest.raises(RaftError):
                await jobs.take(timeout=timeout)
        assert cluster.clock.monotonic() - began == pytest.approx(2 * work_queue.FAILURE_SECONDS + 0.25)


def test_a_failing_take_also_pauses_without_an_event_loop(monkeypatch):
    class Down:
        def write(self, command):
            raise Unreachable("no node answers")

    monkeypatch.setattr(work_queue, "FAILURE_SECONDS", 0.02)
    began = time.monotonic()
    with pytest.raises(Unreachable):
        App(Down()).jobs.take().result()
    assert round(time.monotonic() - began, 6) >= 0.02


def test_take_works_without_an_event_loop():
    jobs = rehearse(App).jobs
    jobs.put(Job(1), delay=60).result()
    with pytest.raises(WaitTimeout, match="no job was ready within 5 s"):
        jobs.take(timeout=5).result()
    assert jobs.counts().result().waiting == 0
    assert jobs.take().result().item == Job(1)


def test_a_take_whose_response_is_lost_gets_the_same_job():
    class Lossy(Driven):
        losses = 0

        def write(self, command):
            result = super().write(command)
            if self.losses:
                self.losses -= 1
                raise OutcomeUnknown("the response was lost")
            return result

    jobs = App(lossy := Lossy(App)).jobs
    first, _ = jobs.put(Job(1)).result(), jobs.put(Job(2)).result()
    lossy.losses = 2
    delivery = jobs.take().result()
    assert (delivery.id, delivery.attempt, jobs.counts().result().taken) == (first, 1, 1)


def last_index(raft):
    return raft.metrics().value.last_log_index


async def waiting(jobs, workers):
    tasks = [asyncio.ensure_future(jobs.take(visibility_timeout=600)) for _ in range(workers)]
    before = (await jobs.counts()).waiting
    await jobs.counts().until(lambda counts: counts.waiting >= max(workers, before), timeout=30)
    await asyncio.sleep(1)
    return tasks


async def cancel(tasks):
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_one_job_costs_200_waiting_workers_three_log_entries():
    async with memory_cluster(1, machine=Served) as cluster:
        jobs = Served(leader := await cluster.leader()).jobs
        tasks = await waiting(jobs, 200)
        before = last_index(leader)
        await asyncio.sleep(5)
        assert last_index(leader) == before, "waiting writes nothing"
        await jobs.put(Job(1))
        (first,), _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        assert await jobs.ack(first.result().receipt)
        await asyncio.sleep(5)
        assert [task.result().item for task in tasks if task.done()] == [Job(1)]
        assert last_index(leader) == before + 3, "put, take and ack"
        await cancel(tasks)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_workers_that_are_gone_only_delay_a_job():
    async with memory_cluster(1, machine=Served) as cluster:
        jobs = Served(leader := await cluster.leader()).jobs
        (alive,) = await waiting(jobs, 1)
        for gone in range(60):
            await jobs._claim(f"gone{gone}", 30, True)
        before = last_index(leader)
        await jobs.put(Job(1))
        async with asyncio.timeout(4):
            assert (await alive).attempt == 1
        assert last_index(leader) - before < 10


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_waiting_worker_gets_an_abandoned_job_after_the_leader_has_died():
    async with memory_cluster(3, machine=Served) as cluster:
        leader = await cluster.leader()
        jobs = Served(next(raft for raft in cluster.rafts.values() if raft is not leader)).jobs
        await jobs.put(Job(1))
        abandoned = await jobs.take(visibility_timeout=10)
        worker = asyncio.ensure_future(jobs.take(timeout=60))
        await asyncio.sleep(1)
        await cluster.kill(leader.id)
        again = await worker
        assert (again.id, again.attempt) == (abandoned.id, 2)
        assert [await jobs.ack(each.receipt) for each in (abandoned, again, again)] == [False, True, False]


@pytest.mark.virtual_time
async def test_cancelled_takes_do_not_delay_a_waiting_worker(canceller):
    async with memory_cluster(1, machine=Served) as cluster:
        jobs = Served(await cluster.leader()).jobs
        (alive,) = await waiting(jobs, 1)
        for _ in range(10):
            task = canceller.start(jobs.take())
            await asyncio.sleep(0.03)
            await canceller.end(task)
        assert (await jobs.counts()).waiting == 1
        await jobs.put(Job(1))
        async with asyncio.timeout(work_queue.WAKE_SECONDS / 2):
            assert (await alive).item == Job(1)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_take_that_is_cancelled_at_any_step_uses_no_attempt(canceller):
    async with memory_cluster(3, machine=Served) as cluster:
        jobs = Served(await cluster.leader()).jobs
        await jobs.put(Job(1), max_attempts=1)
        await jobs.put(Job(2))
        for steps in range(100):
            task = await canceller.end_after(steps, jobs.take(visibility_timeout=1))
            if not task.cancelled():
                break
            await asyncio.sleep(2)
            assert await jobs.counts() == QueueCounts(2, 0, 0, 0, 0)
        assert steps > 1
        assert (task.result().item, task.result().attempt) == (Job(1), 1)


@pytest.mark.virtual_time
async def test_a_cancelled_take_ends_although_the_cluster_has_no_majority(canceller):
    async with memory_cluster(3, machine=Served) as cluster:
        leader = await cluster.leader()
        task = canceller.start(Served(leader).jobs.take())
        await asyncio.sleep(1)
        for other in [each for each in cluster.rafts if each != leader.id]:
            await cluster.kill(other)
        async with asyncio.timeout(work_queue.WITHDRAW_SECONDS + 0.1):
            await canceller.end(task)
        assert task.cancelled()


def test_an_interrupted_take_gives_its_job_back():
    class Interrupted(Driven):
        def write(self, command):
            result = super().write(command)
            if type(command).__name__ == "jobs._claim":
                raise KeyboardInterrupt
            return result

    jobs = App(connection := Interrupted(App)).jobs
    jobs.put(Job(1), max_attempts=1).result()
    with pytest.raises(KeyboardInterrupt):
        jobs.take().result()
    assert connection.timer_count() == 0
    assert jobs.try_take().result().attempt == 1


def test_a_withdrawn_call_passes_its_turn_on_and_its_late_claim_takes_nothing(monkeypatch):
    monkeypatch.setattr(work_queue, "MAX_WITHDRAWN", 1)
    jobs = App(driven := Driven(App)).jobs
    for token in "ab":
        jobs._claim(token, 30, True).result()
    jobs.put(Job(1)).result()
    assert jobs._is_waiting("a").result()
    jobs._withdraw("b").result()
    assert not jobs._is_waiting("a").result()
    assert jobs._claim("b", 30, True).result() is None
    jobs._withdraw("c").result()
    assert list(driven.machine.schema.values_of(driven.machine.get_state())["jobs._withdrawn"]) == ["c"]


@pytest.mark.virtual_time
async def test_a_receipt_means_nothing_in_another_cluster(monkeypatch):
    monkeypatch.setattr(WorkingTimers, "skip_ids", lambda *_: None)  # as in clusters with short ids
    deliveries = []
    for seed in 1, 2:
        async with memory_cluster(1, seed=seed, machine=Served) as cluster:
            jobs = Served(cluster.raft("n1")).jobs
            await jobs.put(Job(seed))
            deliveries.append(await jobs.try_take())
            assert await jobs.ack(deliveries[0].receipt) is (seed == 1)
    assert deliveries[0].id == deliveries[1].id
