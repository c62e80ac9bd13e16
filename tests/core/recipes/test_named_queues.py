"""``NamedQueues`` behaves like a plain list of jobs, and a job wakes one worker of its queue."""

import asyncio
from dataclasses import dataclass
from random import Random

import pytest
from seeding import seeds

from core.recipes.driven import Driven
from core.recipes.test_work_queue import Job, Model, Modelled, cancel, last_index
from core.services.test_space import disks  # noqa: F401
from raftkit_core import Replicated, command
from raftkit_core.errors import BadCursor, ConfigError, NoSpace, WaitTimeout
from raftkit_core.recipes import NamedDeadLetter, NamedQueues, QueueCounts, QueueFull, WorkQueue, named_queues
from raftkit_core.recipes.work_queue import WAKE_SECONDS
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing import check_upgrade, rehearse
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.conformance.machine_case import meta_at

NAMES = ["", "a", "a\0", "b"]
STATES = ["ready", "delayed", "taken", "dead"]


class Before(Replicated, name="app/1"):
    jobs: WorkQueue[Job]


class App(Replicated, name="app/1"):
    jobs: NamedQueues[Job]


class OnLeader(Driven):
    def write(self, command):
        self.machine.log_index += 1
        codec = self.machine.codec
        return self.machine.apply(codec.decode_command(codec.encode_command(command)))


@dataclass
class Named(Modelled):
    queue: str = ""
    key: str | None = None


class NamedModel(Model):
    def line(self, queue):
        return sorted((job for job in self.having("ready") if job.queue == queue), key=lambda job: -job.priority)

    def owner(self, queue, key):
        live = (job for job in self.jobs if job.state != "dead" and key is not None)
        return next((job for job in live if (job.queue, job.key) == (queue, key)), None)

    def counts(self, queue):
        return QueueCounts(*(sum(queue in (None, job.queue) for job in self.having(each)) for each in STATES), 0)


async def become_named(driven):
    old, driven.machine = driven.machine, machine_type(App)()
    await driven.machine.restore(meta_at(old.log_index), old.snapshot())
    driven.machine.time_ms = old.time_ms
    return App(driven).jobs


def all_pages(jobs, queue, limit):
    found, cursor = jobs.peek(queue, limit).result()
    pages = list(found.items())
    while cursor is not None:
        found, cursor = jobs.peek(queue, limit, cursor).result()
        assert 0 < len(found) <= limit
        pages += found.items()
    return pages


def compare(jobs, model, random):
    queue = random.choice(NAMES)
    assert [jobs.counts(each).result() for each in (None, "", queue)] == list(map(model.counts, (None, "", queue)))
    for each in "", queue:
        assert jobs.size(each).result() == len(model.line(each))
        assert all_pages(jobs, each, random.choice((1, 3))) == [(job.id, job.item) for job in model.line(each)]
    names = sorted({job.queue for job in model.jobs})
    assert jobs.queues().result() == names
    assert jobs.queues(1, queue).result() == [name for name in names if name > queue][:1]
    dead = [
        NamedDeadLetter(job.id, job.item, job.priority, job.attempts, job.reason, job.queue, job.key)
        for job in model.having("dead")
    ]
    assert jobs.dead_letters().result() == dead
    of_queue = sorted((each for each in dead if each.queue == queue), key=lambda each: each.id)
    assert jobs.dead_letters(queue=queue).result() == of_queue


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("steps_as_work_queue", [0, 100])
@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.thorough(keep_one_in=3)
async def test_random_operations_agree_with_a_model(seed, steps_as_work_queue):
    random, driven, model, receipts = Random(seed), OnLeader(Before), NamedModel(), ["", "1-x"]
    jobs = Before(driven).jobs
    for step in range(-steps_as_work_queue, 300):
        if step == 0:
            jobs = await become_named(driven)
        is_named = step >= 0
        delay_ms, visible_ms = random.choice((0, 0, 0, 500, 4000)), random.choice((500, 1000, 3000))
        job = model.taken_with(receipt := random.choice(receipts[-4:]))
        place = {"queue": random.choice(NAMES), "key": random.choice([None, "0", "k"])} if is_named else {}
        wanted = random.sample(NAMES, random.randint(1, 3)) if is_named else [""]
        arguments = [wanted] * is_named
        match random.randrange(0 if is_named else -4, 18):
            case number if number < 4:
                priority, attempts = random.choice((-100, 0, 0, 7)), random.randint(1, 2)
                put = jobs.put(Job(step), **place, priority=priority, delay=delay_ms / 1000, max_attempts=attempts)
                if is_named and (owner := model.owner(**place)):
                    assert put.result() == owner.id
                else:
                    model.jobs.append(job := Named(put.result(), Job(step), priority, attempts, **place))
                    model.offer(job, delay_ms)
            case 4 | 5 | 6:
                taken = jobs.try_take(*arguments, visibility_timeout=visible_ms / 1000).result()
                job = next((job for queue in wanted for job in model.line(queue)), None)
                assert (taken and (taken.id, taken.item)) == (job and (job.id, job.item))
                if job:
                    job.attempts, job.receipt = job.attempts + 1, taken.receipt
                    assert taken.attempt == job.attempts
                    assert not is_named or (taken.queue, taken.key) == (job.queue, job.key)
                    model.move(job, "taken", visible_ms)
                    receipts.append(taken.receipt)
            case 7:
                assert jobs.ack(receipt).result() == bool(job)
                job and model.jobs.remove(job)
            case 8:
                assert jobs.nack(receipt, delay=delay_ms / 1000, reason="broken").result() == bool(job)
                job and model.fail(job, delay_ms, "broken")
            case 9:
                assert jobs.extend(receipt, visible_ms / 1000).result() == bool(job)
                job and model.move(job, "taken", visible_ms)
            case 10 | 11:
                driven.advance(ms := random.choice((1, 499, 500, 1000)))
                model.advance(ms)
            case 12 if model.jobs:
                job = random.choice(model.having("dead") or model.jobs)
                revives = job.state == "dead" and not model.owner(job.queue, job.key)
                assert jobs.revive(job.id).result() == revives
                if revives:
                    job.attempts = 0
                    model.offer(job, 0)
            case 13 if model.jobs:
                job = random.choice(model.jobs)
                assert jobs.discard(job.id).result() == (job.state == "dead")
                job.state == "dead" and model.jobs.remove(job)
            case 14 if model.jobs:
                job = random.choice(model.jobs)
                assert jobs.cancel(job.id).result() == (job.state in ("ready", "delayed"))
                job.state in ("ready", "delayed") and model.jobs.remove(job)
            case 15 if random.random() < 0.2:
                await driven.restart()
            case 16 if is_named and random.random() < 0.2:
                cleared = model.line(wanted[0]) + [job for job in model.having("delayed") if job.queue == wanted[0]]
                assert jobs.clear(wanted[0]).result() == len(cleared)
                model.jobs = [job for job in model.jobs if job not in cleared]
            case 17:  # a cancelled take changes nothing
                jobs._claim(f"call{step}", 30, True, *arguments).result()
                jobs._withdraw(f"call{step}").result()
        if is_named:
            compare(jobs, model, random)
        assert driven.timer_count() == len(model.having("delayed") + model.having("taken"))


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.slow
def test_a_worker_is_awake_for_each_ready_job_and_no_more_are_woken(seed):
    """No time passes, so the timer that wakes further workers cannot hide a missing one."""
    random, jobs, workers = Random(seed), App(OnLeader(App)).jobs, {}

    def awake():
        return [token for token in workers if not jobs._is_waiting(token).result()]

    def claim(token):
        if jobs._claim(token, 30, True, workers[token]).result():
            del workers[token]

    for step in range(25):
        for number in range(random.randrange(4)):
            workers[token := f"{step}x{number}"] = random.sample(NAMES, random.randint(1, 3))
            claim(token)
        for _ in range(random.randrange(4)):
            before, queue = awake(), random.choice(NAMES)
            waiting = jobs.counts(queue).result().waiting
            jobs.put(Job(step), queue=queue).result()
            assert [queue in workers[token] for token in awake() if token not in before] == [True][:waiting]
        while tokens := awake():
            if random.random() < 0.2:
                jobs._withdraw(tokens[0]).result()
                del workers[tokens[0]]
            else:
                claim(random.choice(tokens))
        for queue in NAMES:
            counts = jobs.counts(queue).result()
            assert counts.waiting == sum(queue in wanted for wanted in workers.values())
            assert not (counts.ready and counts.waiting)


def test_a_worker_that_takes_from_another_queue_wakes_the_next_at_once():
    jobs = App(OnLeader(App)).jobs
    jobs._claim("older", 30, True, ["slow"]).result()
    jobs._claim("newer", 30, True, ["fast", "slow"]).result()
    jobs.put(Job(1), queue="slow").result()
    jobs.put(Job(2), queue="fast").result()
    assert jobs._is_waiting("older").result()
    assert jobs._claim("newer", 30, True, ["fast", "slow"]).result().queue == "fast"
    assert not jobs._is_waiting("older").result()


def test_workers_that_are_gone_only_delay_a_job_and_leave_a_bounded_trace(monkeypatch):
    monkeypatch.setattr(named_queues, "MAX_WAITERS", 3)
    jobs = App(driven := OnLeader(App)).jobs
    jobs._claim("other", 30, True, ["b"]).result()
    for token in ["alive", *"123456"]:
        jobs._claim(token, 30, True, ["a"]).result()
    jobs.put(Job(1), queue="a").result()
    driven.advance(500)
    assert jobs._is_waiting("alive").result()
    driven.advance(500)
    assert [jobs._is_waiting(token).result() for token in ("alive", "other")] == [False, True]
    assert (driven.timer_count(), len(driven.machine.state.jobs._woken)) == (0, 3)


def test_a_displaced_waiter_is_no_longer_counted(monkeypatch):
    monkeypatch.setattr("raftkit_core.recipes.work_queue.MAX_WAITERS", 1)
    jobs = App(driven := OnLeader(App)).jobs
    jobs._claim("old", 30, True, ["a"]).result()
    with pytest.raises(QueueFull, match="MAX_WAITERS"):
        jobs.take("b").result()
    driven.advance(60_000)
    jobs._claim("new", 30, True, ["b"]).result()
    assert [jobs.counts(queue).result().waiting for queue in (None, "", "a", "b")] == [1, 0, 0, 1]


def test_a_key_never_has_two_jobs():
    jobs = rehearse(App).jobs
    dead = jobs.put(Job(1), queue="a", key="k", max_attempts=1).result()
    jobs.nack(jobs.take("a").result().receipt).result()
    assert jobs.put(Job(2), queue="a", key="k").result() != dead
    assert not jobs.revive(dead).result()
    assert jobs.counts("a").result() == QueueCounts(1, 0, 0, 1, 0)
    jobs.ack(jobs.take("a").result().receipt).result()
    assert jobs.revive(dead).result()
    assert jobs.put(Job(3), queue="a", key="k").result() == dead


@pytest.mark.slow
def test_limits_and_bad_arguments_are_refused_by_name():
    class Small(NamedQueues[int]):
        max_jobs: int = 1

    small = rehearse(Small)
    first = small.put(1, queue="q" * 256, key="k" * 1024).result()
    assert small.put(2, queue="q" * 256, key="k" * 1024).result() == first
    for call, error, text in [
        (lambda: small.put(2, queue="b"), QueueFull, "max_jobs = 1"),
        (lambda: small.put(2, queue="q" * 257), ValueError, "MAX_NAME_CHARACTERS"),
        (lambda: small.put(2, key="k" * 1025), ValueError, "MAX_KEY_CHARACTERS"),
        (lambda: small.put(2, queue="q" * 256, key="k" * 1024, priority=101), ValueError, "MAX_PRIORITY"),
        (lambda: small.take([]), ValueError, "MAX_QUEUES"),
        (lambda: small.try_take(list(map(str, range(101)))), ValueError, "MAX_QUEUES"),
        (lambda: small._claim("a", 30, True, ["q" * 257]), ValueError, "MAX_NAME_CHARACTERS"),
        (lambda: small.take({"a", "b"}), TypeError, "not set"),
        (lambda: small.take(b"a"), TypeError, "not bytes"),
        (lambda: small.take(["a", None]), TypeError, "not NoneType"),
        (lambda: small.take("a", visibility_timeout=0), ValueError, "visibility_timeout"),
        (lambda: small.take(list(map(str, range(100))), timeout=1), WaitTimeout, "no job"),
        (lambda: small.peek("a", 0), ValueError, "MAX_LISTED"),
        (lambda: small.peek("a", 1001), ValueError, "MAX_LISTED"),
        (lambda: small.peek("a", after="7"), BadCursor, "not a cursor"),
        (lambda: small.queues(1001), ValueError, "MAX_LISTED"),
        (lambda: small.dead_letters(1001, queue="a"), ValueError, "MAX_LISTED"),
    ]:
        with pytest.raises(error, match=text):
            call().result()
    assert small.counts().result() == QueueCounts(1, 0, 0, 0, 0)


def test_a_holder_that_runs_on_every_node_is_refused():
    with pytest.raises(ConfigError, match="must run on the leader"):

        class Everywhere(Replicated, run_on="all"):
            jobs: NamedQueues[str]


@pytest.mark.slow
def test_a_command_of_the_holder_sees_its_own_jobs():
    class Pipeline(Replicated):
        jobs: NamedQueues[str]

        @command
        def fill(self, items: str) -> tuple[str, int, int]:
            for item in items:
                self.jobs.put(item, queue="a", key=item).result()
            first = self.jobs.try_take("a").result()
            return first.item, self.jobs.clear("a", limit=2).result(), self.jobs.size("a").result()

    assert rehearse(Pipeline).fill("xxyzyw").result() == ("x", 2, 1)


@pytest.mark.slow
def test_a_work_queue_can_become_named_queues_in_a_rolling_deploy():
    class Two(Before):
        mails: WorkQueue[str]

    class One(App):
        mails: WorkQueue[str]

    class Both(App):
        mails: NamedQueues[str]

    def use(app):
        for queue, item in (app.jobs, Job(1)), (app.mails, "mail"):
            for delay in 0, 0, 0, 500:
                queue.put(item, delay=delay, max_attempts=1).result()
            queue.nack(queue.take().result().receipt).result()
            queue.take().result()

    check_upgrade(Two, One, use)
    check_upgrade(One, Both, use)
    older_leader = OnLeader(Before)
    Before(older_leader).jobs.put(Job(1)).result()
    assert App(older_leader).jobs.take().result().item == Job(1)


@pytest.mark.virtual_time
async def test_inherited_waiters_are_woken_and_inherited_cursors_last():
    before = Before(driven := OnLeader(Before)).jobs
    before._claim("inherited", 30, True).result()
    jobs = await become_named(driven)
    assert [jobs.counts(queue).result().waiting for queue in (None, "", "a")] == [1, 1, 0]
    jobs.put(Job(1)).result()
    assert not jobs._is_waiting("inherited").result()

    before = Before(driven := OnLeader(Before)).jobs
    ids = [before.put(Job(number)).result() for number in range(6)]
    jobs = await become_named(driven)
    _, cursor = jobs.peek(limit=3).result()
    jobs.take().result()
    jobs.cancel(ids[2]).result()
    jobs.cancel(ids[4]).result()
    assert list(jobs.peek(after=cursor).result()[0]) == [ids[3], ids[5]]


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.thorough
async def test_one_job_costs_200_waiting_workers_three_log_entries():
    async with memory_cluster(1, machine=App) as cluster:
        jobs = App(leader := await cluster.leader()).jobs
        tasks = [asyncio.ensure_future(jobs.take([f"q{number % 10}", "all"])) for number in range(200)]
        await jobs.counts("all").until(lambda counts: counts.waiting == 200, timeout=30)
        before = last_index(leader)
        await jobs.put(Job(1), queue="q3")
        (first,), _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED, timeout=WAKE_SECONDS / 2)
        assert tasks.index(first) % 10 == 3
        assert await jobs.ack(first.result().receipt)
        await asyncio.sleep(5)
        assert last_index(leader) == before + 3, "put, take and ack"
        await cancel(tasks)
        assert await jobs.counts() == QueueCounts(0, 0, 0, 0, 0)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_take_that_is_cancelled_at_any_step_uses_no_attempt(canceller):
    async with memory_cluster(3, machine=App) as cluster:
        jobs = App(await cluster.leader()).jobs
        await jobs.put(Job(1), queue="a", max_attempts=1)
        await jobs.put(Job(2), queue="a")
        for steps in range(100):
            task = await canceller.end_after(steps, jobs.take("a", visibility_timeout=1))
            if not task.cancelled():
                break
            await asyncio.sleep(2)
            assert await jobs.counts("a") == QueueCounts(2, 0, 0, 0, 0)
        assert steps > 1
        assert (task.result().item, task.result().attempt) == (Job(1), 1)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.thorough
async def test_a_full_cluster_refuses_new_jobs_and_lets_workers_finish(disks):  # noqa: F811
    async with memory_cluster(3, machine=App, snapshots=disks.snapshots) as cluster:
        jobs = App(await cluster.leader()).jobs
        await jobs.put(Job(1), queue="a", key="k", delay=20, max_attempts=3)
        others = [await jobs.put(Job(2), queue="b", max_attempts=1) for _ in range(4)]
        await disks.fill("n1", "n2", "n3")
        with pytest.raises(NoSpace):
            await jobs.put(Job(3), queue="a")

        first = await jobs.take("a", visibility_timeout=1, timeout=30)
        second = await jobs.take("a", timeout=30)
        assert await jobs.nack(second.receipt, delay=1)
        third = await jobs.take("a", timeout=30)
        assert [(each.item, each.attempt) for each in (first, second, third)] == [(Job(1), n) for n in (1, 2, 3)]
        assert await jobs.extend(third.receipt, 60)
        assert await jobs.ack(third.receipt)
        assert await jobs.nack((await jobs.try_take("b")).receipt)
        with pytest.raises(NoSpace):
            await jobs.revive(others[0])
        assert [await jobs.discard(others[0]), await jobs.cancel(others[1]), await jobs.clear("b")] == [True, True, 2]
        await cancel([await start_waiting(jobs)])
        assert await jobs.counts() == QueueCounts(0, 0, 0, 0, 0)


async def start_waiting(jobs):
    task = asyncio.ensure_future(jobs.take("a"))
    await jobs.counts("a").until(lambda counts: counts.waiting, timeout=5)
    return task


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.thorough
async def test_a_rolling_deploy_keeps_the_jobs_and_the_waiting_workers_of_a_work_queue():
    async with memory_cluster(3, machine=Before) as cluster:
        await Before(await cluster.leader()).jobs.put(Job(1), delay=120)
        for name in list(cluster.rafts):
            await cluster.kill(name)
            await cluster.start(name, machine=App)
            await asyncio.sleep(5)
            if name == "n1":
                worker = asyncio.ensure_future(App(cluster.raft(name)).jobs.take(timeout=200))
        jobs = App(await cluster.leader()).jobs
        await jobs.put(Job(2), queue="a")
        await jobs.counts("").until(lambda counts: counts == QueueCounts(0, 1, 0, 0, 1), timeout=1)
        assert (await worker).item == Job(1)
        assert await jobs.queues() == ["", "a"]


def test_a_job_that_a_clear_leaves_still_wakes_a_worker():
    jobs = App(driven := OnLeader(App)).jobs
    for token in "alive", "gone", "gone too":
        jobs._claim(token, 30, True, ["a"]).result()
    for number in (1, 2):
        jobs.put(Job(number), queue="a").result()
    assert jobs.clear("a", limit=1).result() == 1
    assert jobs._is_waiting("alive").result()
    driven.advance(int(WAKE_SECONDS * 1000))
    assert not jobs._is_waiting("alive").result()
