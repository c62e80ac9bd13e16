"""``work``, ``release`` and ``on_dead``, and queues and topics at their limits."""

import asyncio
import threading
from dataclasses import dataclass

import pytest
from cluster_steps import others
from msgspec.structs import replace

from raftkit_core import Node, Replicated, command, index, open_raft, procedure, query
from raftkit_core.errors import BadCursor, OutcomeUnknown
from raftkit_core.recipes import (
    DeadLetter,
    Delivery,
    NamedQueues,
    QueueCounts,
    Topics,
    UnreadableMessage,
    WorkQueue,
    listing,
    on_dead,
)
from raftkit_core.replicated.description import called_method
from raftkit_core.replicated.indexing.definition import Definition
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster

EMPTY = QueueCounts(0, 0, 0, 0, 0)


class App(Replicated, name="app/1"):
    jobs: WorkQueue[str]
    named: NamedQueues[str]
    events: Topics[int | str]
    notes: list[str]

    @on_dead("jobs")
    def died(self, letter: DeadLetter[str]) -> None:
        self.notes.append(f"{letter.item}: {letter.reason}")

    @command
    def note(self, text: str) -> None:
        self.notes.append(text)

    @query
    def noted(self) -> list[str]:
        return self.notes


async def worked(app, handler, seconds, **options):
    working = asyncio.create_task(app.jobs.work(handler, **options))
    await asyncio.sleep(seconds)
    working.cancel()
    await asyncio.wait([working])


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_a_worker_extends_retries_releases_and_reports():
    attempts = []

    async def handler(job):
        attempts.append((job.item, job.attempt))
        if job.item == "long":
            await asyncio.sleep(10)
        elif job.item == "bad":
            raise ValueError("no")
        elif attempts.count(("limited", 1)) < 3:
            await app.jobs.release(job.receipt, delay=1)

    async with memory_cluster(1, machine=App) as cluster:
        app = App(await cluster.leader())
        for item in "long", "bad", "limited":
            await app.jobs.put(item, max_attempts=2)
        await worked(app, handler, 15, concurrency=3, visibility_timeout=3)
        assert sorted(attempts) == [("bad", 1), ("bad", 2), *[("limited", 1)] * 3, ("long", 1)]
        assert await app.noted() == ["bad: ValueError: no"]
        assert await app.jobs.counts() == QueueCounts(0, 0, 0, 1, 0)


@pytest.mark.virtual_time
async def test_a_stopped_worker_gives_its_job_back_with_the_attempt():
    async with memory_cluster(1, machine=App) as cluster:
        app = App(await cluster.leader())
        await app.jobs.put("endless")

        async def endless(job):
            await asyncio.Event().wait()

        await worked(app, endless, 2, grace=1)
        assert (await app.jobs.try_take()).attempt == 1


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.slow
def test_the_bare_commands_of_a_blocking_handler_are_sent(is_async):
    def handler(job):
        app.note(job.item)
        stop.set()

    async def async_handler(job):
        handler(job)

    members, stop = {"n1": Node("memory:work/n1")}, threading.Event()
    with open_raft("n1", storage="memory:", network="memory:work", state_machine=App, initial_cluster=members) as raft:
        app = App(raft, timeout=60)
        app.named.put("a", queue="q")
        app.named.work(async_handler if is_async else handler, "q", stop=stop).result()
        assert (app.noted().result(), app.named.counts().result()) == (["a"], EMPTY)


@pytest.mark.parametrize("name", ["jobs", "named"])
@pytest.mark.slow
def test_dead_letters_and_delayed_jobs_come_in_pages(name):
    jobs = getattr(rehearse(App, step_ms=0), name)
    delayed = [jobs.put(str(number), delay=100).result() for number in range(3)]
    dead = [jobs.put("dies", max_attempts=1).result() for _ in range(3)]
    for _ in dead:
        jobs.nack(jobs.try_take().result().receipt)
    jobs.put("ready")
    assert [list(jobs.delayed_jobs(2, after).result()) for after in (0, delayed[1])] == [delayed[:2], delayed[2:]]
    assert [each.id for each in jobs.dead_letters(2, after=dead[1]).result()] == dead[2:]
    with pytest.raises(BadCursor):
        jobs.dead_letters(2, after=1).result()


def test_clear_takes_delayed_jobs_and_as_many_large_ones_as_fit(monkeypatch):
    monkeypatch.setattr(listing, "CLEARED_OBJECTS", 100)
    jobs = rehearse(App, step_ms=0).named
    for delay in 0, 0, 100:
        jobs.put("x" * 30_000, delay=delay)
    with pytest.raises(ValueError, match=r"clear\(limit="):
        jobs.clear()
    assert [jobs.clear(limit=10).result() for _ in range(4)] == [1, 1, 1, 0]
    assert jobs.counts().result() == EMPTY


def test_peek_is_bounded_in_bytes_and_a_key_is_not_empty():
    jobs = rehearse(App).named
    for _ in range(3):
        jobs.put("x" * 600_000)
    page, cursor = jobs.peek().result()
    rest, end = jobs.peek(after=cursor).result()
    assert (len(page), len(rest), end) == (2, 1, None)
    with pytest.raises(ValueError, match="empty key"):
        jobs.put("a", key="")


@dataclass
class User:
    mail: str


@pytest.mark.slow
def test_each_read_of_an_index_evaluates_only_what_has_changed(monkeypatch):
    class Users(App):
        users: dict[int, User] = {}  # noqa: RUF012
        by_mail = index(users, lambda user: user.mail)

        @command
        def fill(self, count: int) -> list[int]:
            for number in range(count):
                self.named.put("job", key=str(number))
                self.users[number] = last = User(str(number))
                assert len(self.by_mail.of(str(number))) == 1
            last.mail = "changed"
            return list(self.by_mail.of("changed").keys())

    evaluated, values_of = [], Definition.values_of
    monkeypatch.setattr(Definition, "values_of", lambda *args: evaluated.append(1) or values_of(*args))
    assert rehearse(Users).fill(100).result() == [99]
    assert len(evaluated) < 10 * 100


@pytest.mark.virtual_time
async def test_the_messages_before_an_unreadable_one_arrive_and_it_can_be_skipped():
    class Earlier(Replicated, name="app/1"):
        events: Topics[int]

    async with memory_cluster(1, machine=App) as cluster:
        raft = await cluster.leader()
        for item in 1, 2, 3, "new", 4:
            await App(raft).events.publish("t", item)
        messages = Earlier(raft).events.subscribe("t", 0)
        assert [(await anext(messages)).item for _ in range(3)] == [1, 2, 3]
        with pytest.raises(UnreadableMessage) as unreadable:
            await anext(messages)
        assert (await anext(Earlier(raft).events.subscribe("t", unreadable.value.cursor))).item == 4


# --- batches of acknowledgements --------------------------------------------------------------------------------------


class Audited(WorkQueue[str]):
    receipts: dict[int, str]

    @command
    def ack(self, receipt: str) -> bool:
        self.receipts[self.log_index] = receipt
        return super().ack(receipt).result()

    @query
    def acknowledged(self) -> int:
        return len(self.receipts)


class Filtered(WorkQueue[str]):
    @procedure
    async def take(self, *, visibility_timeout: float = 30, timeout: float | None = None) -> Delivery[str]:
        job = await super().take(visibility_timeout=visibility_timeout, timeout=timeout)
        return replace(job, item=job.item.upper())


class Subclassed(Replicated, name="subclassed/1"):
    audited: Audited
    filtered: Filtered


class Everywhere(Replicated, name="everywhere/1", run_on="all"):
    jobs: WorkQueue[str]


async def emptied(jobs, items, **options):
    """Put ``items``, work until none is left, and return the deliveries."""
    deliveries = []

    async def handler(job):
        deliveries.append(job)

    await asyncio.gather(*(jobs.put(item, max_attempts=1) for item in items))
    working = asyncio.create_task(jobs.work(handler, **options))
    await jobs.counts().until(lambda counts: not counts.ready + counts.taken, timeout=20)
    working.cancel()
    await asyncio.wait([working])
    return deliveries


def spy_on_writes(monkeypatch, raft, after=lambda name: None):
    """Return the list that gets the method of each write. ``after`` is called once the write has its result."""
    names, write = [], type(raft).write

    async def spied(self, command, *args, **kwargs):
        names.append(name := called_method(raft.machine, command).rpartition(".")[2])
        result = await write(self, command, *args, **kwargs)
        after(name)
        return result

    monkeypatch.setattr(type(raft), "write", spied)
    return names


@pytest.mark.virtual_time
@pytest.mark.parametrize("name", ["jobs", "named"])
@pytest.mark.parametrize(("concurrency", "most_commands"), [(1, 200), (16, 30), (100, 8)])
@pytest.mark.slow
async def test_a_busy_worker_acknowledges_and_takes_in_one_command(monkeypatch, name, concurrency, most_commands):
    async with memory_cluster(1, machine=App) as cluster:
        names = spy_on_writes(monkeypatch, raft := await cluster.leader())
        jobs, items = getattr(App(raft), name), list(map(str, range(200)))
        assert [job.item for job in await emptied(jobs, items, concurrency=concurrency)] == items
        assert await jobs.counts() == EMPTY
        assert "ack" not in names
        assert names.count("_ack_and_claim") <= most_commands


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_large_jobs_do_not_overfill_a_batch(monkeypatch):
    async with memory_cluster(1, machine=App) as cluster:
        names = spy_on_writes(monkeypatch, raft := await cluster.leader())
        assert len(await emptied(App(raft).jobs, ["x" * 300_000] * 24, concurrency=8)) == 24
        assert "ack" not in names


@pytest.mark.virtual_time
async def test_the_ack_and_take_of_a_subclass_are_called_for_each_job_by_itself():
    async with memory_cluster(1, machine=Subclassed) as cluster:
        app = Subclassed(await cluster.leader())
        await emptied(app.audited, "abcdefgh", concurrency=4)
        assert await app.audited.acknowledged() == 8
        assert [job.item for job in await emptied(app.filtered, "abc")] == ["A", "B", "C"]


@pytest.mark.virtual_time
async def test_after_a_refused_batch_the_jobs_go_singly(monkeypatch):
    async with memory_cluster(1, machine=Everywhere) as cluster:
        names = spy_on_writes(monkeypatch, raft := await cluster.leader())
        assert len(await emptied(Everywhere(raft).jobs, "abcdefgh", concurrency=2)) == 8
        assert (names.count("_ack_and_claim"), names.count("ack")) == (1, 8)


@pytest.mark.virtual_time
async def test_the_jobs_of_a_batch_whose_response_is_lost_keep_their_attempt(monkeypatch):
    def lose_the_first(name):
        if name == "_ack_and_claim" and names.count(name) == 1:
            raise OutcomeUnknown("lost")

    async with memory_cluster(1, machine=App) as cluster:
        names = spy_on_writes(monkeypatch, raft := await cluster.leader(), lose_the_first)
        deliveries = await emptied(App(raft).jobs, "abcdef", concurrency=2)
        assert sorted((job.item, job.attempt) for job in deliveries) == [(item, 1) for item in "abcdef"]
        assert await App(raft).jobs.counts() == EMPTY


@pytest.mark.virtual_time
@pytest.mark.parametrize("way", ["stop", "cancel"])
async def test_a_worker_that_ends_gives_back_what_its_last_batch_has_taken(monkeypatch, way):
    handled, stop = [], asyncio.Event()

    async def handler(job):
        handled.append(job.item)

    def end(name):
        if name == "_ack_and_claim":
            stop.set() if way == "stop" else working.cancel()

    async with memory_cluster(1, machine=App) as cluster:
        spy_on_writes(monkeypatch, raft := await cluster.leader(), end)
        jobs = App(raft).jobs
        for item in "ab":
            await jobs.put(item)
        await asyncio.wait([working := asyncio.create_task(jobs.work(handler, grace=0, stop=stop))])
        job = await jobs.try_take()
        assert (handled, job.item, job.attempt) == (["a"], "b", 1)


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_a_stop_during_an_outage_uses_no_attempt_of_a_job_that_has_not_run():
    async def handler(job):
        if job.item == "a":
            for follower in others(leader):
                cluster.hub.isolate(follower)
            await asyncio.sleep(0.1)

    async with memory_cluster(3, machine=App) as cluster:
        jobs = App(leader := await cluster.leader()).jobs
        for item in "ab":
            await jobs.put(item, max_attempts=1)
        await worked(App(leader), handler, 5, grace=1)
        cluster.hub.heal()
        await asyncio.sleep(60)
        # "a" has run. Its acknowledgement is not committed, and survives only if the same leader returns.
        assert "b" not in [letter.item for letter in await jobs.dead_letters()]
        assert (await jobs.try_take()).item == "b"


@pytest.mark.virtual_time
async def test_a_stopped_worker_finishes_its_job_within_the_grace():
    async def handler(job):
        await asyncio.sleep(3)

    async with memory_cluster(1, machine=App) as cluster:
        app = App(await cluster.leader())
        await app.jobs.put("a")
        await worked(app, handler, 1, grace=5)
        assert await app.jobs.counts() == EMPTY


@pytest.mark.virtual_time
async def test_a_claim_that_got_no_job_is_not_withdrawn(monkeypatch):
    async def handler(job):
        pass

    async with memory_cluster(1, machine=App) as cluster:
        names = spy_on_writes(monkeypatch, raft := await cluster.leader())
        await App(raft).jobs.put("a")
        working = asyncio.create_task(App(raft).jobs.work(handler))
        await asyncio.sleep(1)
        assert "_ack_and_claim" in names
        assert "_withdraw" not in names
        working.cancel()
        await asyncio.wait([working])
