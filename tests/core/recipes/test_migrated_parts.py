"""``@migration(each=…)`` on a ready-made part changes each value once, and nothing else."""

import asyncio
from dataclasses import dataclass, replace
from typing import Any

import pytest

from raftkit_core import Part, Replicated, command, migration, query
from raftkit_core.errors import ConfigError
from raftkit_core.recipes import Counters, ExpiringDict, NamedQueues, Topics, WorkQueue
from raftkit_core.testing import Simulation, advance, check_upgrade


@dataclass
class Payment:
    amount: int


class Payments(Replicated, name="payments/1"):
    jobs: WorkQueue[Payment]
    named: NamedQueues[Payment]
    offers: ExpiringDict[str, Payment]
    hits: Counters
    news: Topics[Payment]
    anything: WorkQueue[Any]


def in_cents(self, payment):
    return replace(payment, amount=100 * payment.amount)


def upgraded(each, method, fill):
    class Later(Payments):
        convert = migration(1, each=each)(method)

    return check_upgrade(Payments, Later, fill)


@pytest.mark.parametrize("part", ["jobs", "named"])
def test_jobs_in_every_state_keep_all_but_their_items(part):
    def fill(app):
        jobs = getattr(app, part)
        jobs.put(Payment(1), max_attempts=1)
        jobs.nack(jobs.try_take().result().receipt, reason="declined")
        jobs.put(Payment(2))
        before["taken"] = jobs.try_take(visibility_timeout=1000).result()
        jobs.put(Payment(3), delay=500, priority=9)
        before["ids"] = [jobs.put(Payment(10 + number), priority=number % 2).result() for number in range(4)]
        before["counts"] = jobs.counts().result()

    before = {}
    app = upgraded(part, in_cents, fill)
    jobs = getattr(app, part)
    assert jobs.counts().result() == before["counts"]
    assert [(each.item, each.attempts, each.reason) for each in jobs.dead_letters().result()] == [
        (Payment(100), 1, "declined")
    ]
    for position in 1, 3, 0, 2:
        job = jobs.try_take().result()
        assert (job.id, job.item, job.attempt) == (before["ids"][position], Payment(1000 + 100 * position), 1)
        jobs.ack(job.receipt)
    assert jobs.nack(before["taken"].receipt).result()
    again = jobs.try_take(visibility_timeout=1000).result()
    assert (again.id, again.item, again.attempt) == (before["taken"].id, Payment(200), 2)
    assert jobs.try_take().result() is None
    advance(app, seconds=500)
    assert jobs.try_take().result().item == Payment(300)


def test_a_job_keeps_its_key_and_its_method_gets_the_queue():
    def by_queue(self, queue, payment):
        return in_cents(self, payment) if queue == "euros" else payment

    def fill(app):
        ids.append(app.named.put(Payment(3), queue="euros", key="order").result())
        app.named.put(Payment(3), queue="yen")

    ids = []
    jobs = upgraded("named", by_queue, fill).named
    assert jobs.put(Payment(1), queue="euros", key="order").result() == ids[0]
    assert [jobs.try_take(queue).result().item.amount for queue in ("euros", "yen")] == [300, 3]


def test_keys_keep_their_time_to_live():
    def fill(app):
        app.offers.set("bolt", Payment(3), 100)
        app.hits.increment("ann", 2, ttl=100)

    app = upgraded("offers", in_cents, fill)
    assert (app.offers.get("bolt").result(), app.offers.ttl("bolt").result()) == (Payment(300), 99)
    advance(app, seconds=99)
    assert app.offers.size().result() == 0
    hits = upgraded("hits", lambda self, key, count: len(key) * count, fill).hits
    assert (hits.get("ann").result(), hits.ttl("ann").result()) == (6, 100)


def test_messages_keep_their_cursors_and_count_with_their_new_size():
    class Earlier(Replicated, name="chat/1"):
        rooms: Topics[str]

        @query
        def used_bytes(self) -> int:
            return self.rooms._bytes

    class Later(Earlier):
        @migration(1, each="rooms")
        def sign(self, room: str, line: str) -> str:
            return f"{line} in {room}"

    def fill(chat):
        cursors.extend(chat.rooms.publish(room, "hi").result() for room in ("lobby", "bar", "lobby"))

    cursors = []
    chat = check_upgrade(Earlier, Later, fill)
    messages = chat.rooms.since("lobby", 0).result()
    assert [(each.cursor, each.item) for each in messages] == [(each, "hi in lobby") for each in cursors[::2]]
    chat.rooms.clear()
    assert chat.used_bytes().result() == 0


def test_the_type_of_the_jobs_may_grow():
    class Earlier(Replicated, name="mailer/1"):
        jobs: WorkQueue[int]

    class Later(Replicated, name="mailer/1"):
        jobs: WorkQueue[int | Payment]

        @migration(1, each="jobs")
        def to_records(self, job: int | Payment) -> Payment:
            return Payment(job) if isinstance(job, int) else job

    assert check_upgrade(Earlier, Later, lambda old: old.jobs.put(3)).jobs.try_take().result().item == Payment(3)


def test_a_part_migrates_a_part_of_its_own():
    class Office(Part):
        jobs: WorkQueue[Payment]

    class LaterOffice(Office):
        convert = migration(1, each="jobs")(in_cents)

    class Earlier(Replicated, name="firm/1"):
        north: Office
        south: Office

    class Later(Replicated, name="firm/1"):
        north: LaterOffice
        south: LaterOffice

    firm = check_upgrade(Earlier, Later, lambda old: [each.jobs.put(Payment(3)) for each in (old.north, old.south)])
    assert [each.jobs.try_take().result().item for each in (firm.north, firm.south)] == [Payment(300)] * 2


def forgets_to_return(self, job):
    job["amount"] *= 100


def adds(self, job):
    self.anything.put(job)
    return job


def swaps(self, job):
    self.anything.ack(self.anything.try_take().result().receipt)
    return adds(self, job)


@pytest.mark.parametrize(
    ("each", "method", "error"),
    [
        ("anything", forgets_to_return, "must return the new form of its value, not None"),
        ("anything", adds, "must not add to anything, or remove from it"),
        ("anything", swaps, "must not add to anything, or remove from it"),
        ("jobs", lambda self, payment: "text", r"has failed for the key \d+: TypeError"),
    ],
)
def test_a_mistake_fails_the_trial(each, method, error):
    def fill(app):
        app.anything.put({"amount": 3})
        app.jobs.put(Payment(3))

    with pytest.raises(AssertionError, match=error):
        upgraded(each, method, fill)


def test_none_may_stay_none():
    app = upgraded("anything", lambda self, job: job, lambda old: old.anything.put(None))
    assert app.anything.try_take().result().item is None


@pytest.mark.parametrize("method", [lambda self: None, lambda self, queue, key, job: job])
def test_a_method_with_other_parameters_is_refused(method):
    with pytest.raises(ConfigError, match="takes a value of jobs"):
        upgraded("jobs", method, lambda old: None)


def test_a_part_of_the_application_is_refused():
    class Own(Part):
        values: dict[str, int]

    with pytest.raises(ConfigError, match="has each='own'"):

        class Holder(Payments):
            own: Own
            convert = migration(1, each="own")(in_cents)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_values_that_are_changed_in_place_are_migrated_once_although_the_leader_crashes():
    class Earlier(Payments):
        @command
        def fill(self) -> None:
            shared = Payment(3)
            for number in range(400):
                self.named.put(shared, queue="card")
                self.offers.set(str(number), shared, 1000)
                self.news.publish("paid", shared)

        @command
        def amounts(self) -> list[int]:
            found = [each.item for each in self.news.since("paid", 0, 1000).result()]
            found += [value for _, value in self.offers.items().result()]
            while job := self.named.try_take("card").result():
                found.append(job.item)
            return [each.amount for each in found]

    def in_place(self, payment):
        payment.amount *= 100
        return payment

    class Later(Earlier):
        first = migration(1, each="named")(in_place)
        second = migration(2, each="offers")(in_place)
        third = migration(3, each="news")(in_place)

    async with Simulation(0, 3, machine=Earlier) as cluster:
        await Earlier(cluster).fill()
        for node in cluster.ids:
            cluster.crash(node)
        for node in cluster.ids:
            await cluster.restart(node, machine=Later)
        leader = await cluster.leader()
        while "migration 2, second(), at position" not in (await cluster.raft(leader).status()).migration:  # noqa: ASYNC110
            await asyncio.sleep(0.0005)
        await cluster.restart(leader)
        assert await Later(cluster, timeout=30).amounts() == [300] * 1200
        await cluster.settle()
        cluster.check_states()


@pytest.mark.parametrize("method", [lambda self, job, factor=100: job, lambda self, job, *, factor: job])
def test_a_second_parameter_that_is_not_for_the_value_is_refused(method):
    with pytest.raises(ConfigError, match="cannot be a migration"):
        upgraded("jobs", method, lambda app: None)


def test_a_key_that_its_migration_renews_keeps_the_new_time():
    def renew(self, key, count):
        self.hits.renew(key, 10).result()
        return count

    app = upgraded("hits", renew, lambda app: app.hits.increment("home", 3, ttl=1000).result())
    advance(app, seconds=20)
    assert app.hits.size().result() == 0
