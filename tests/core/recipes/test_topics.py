"""``Topics`` gives a reader exactly the messages after its cursor, or ``FellBehind``, within bounded memory."""

import asyncio
import logging
from collections import defaultdict
from math import inf
from random import Random
from types import SimpleNamespace

import pytest
from seeding import seeds

from core.services.test_space import disks  # noqa: F401
from raftkit_core import Replicated, command, query
from raftkit_core.errors import ConfigError, NoSpace, Stopped
from raftkit_core.recipes import Counters, FellBehind, Subscription, Topics, topics
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster

SEEDS = seeds(4)


class Events(Topics[str]):
    @command
    def limit(self, messages: int, idle_topics: int = 100, size_bytes: int = 2**30) -> None:
        self.max_messages = messages
        self.max_idle_topics = idle_topics
        self.max_bytes = size_bytes

    @query
    def kept(self) -> tuple[int, int, int]:
        return len(self._messages), len(self._last), len(self._idle)


class App(Replicated):
    events: Events

    @command
    def announce(self, text: str) -> None:
        for topic in "aab":
            self.events.publish(topic, text).result()
        if not text:
            raise ValueError("empty")


def limited(*limits):
    events = rehearse(App).events
    events.limit(*limits).result()
    return events


def items(events, *arguments):
    return [message.item for message in events.since(*arguments).result()]


def publish(events, names):
    return [events.publish(topic, topic).result() for topic in names]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough
def test_random_readers_get_all_later_messages_or_have_reason_to_fall_behind(seed):
    random = Random(seed)
    most, most_idle = random.choice([1, 3, 8]), random.choice([0, 1, 4, 10])
    events = limited(most, most_idle)
    published, cursors, dropped, outcomes = [], [], 0, defaultdict(int)
    for step in range(300):
        topic = f"t{int(random.expovariate(0.15))}"
        if random.random() < 0.5:
            cursors.append((topic, events.cursor(topic).result(), len(published), dropped))
        topic = f"t{int(random.expovariate(0.15))}"
        published.append((topic, events.publish(topic, str(step)).result(), str(step)))
        dropped = max(dropped, len(published) - most)
        if random.random() < 0.02:
            assert events.clear().result() == len(published) - dropped
            dropped = len(published)
        messages, known, idle = events.kept().result()
        assert messages == len(published) - dropped
        assert idle <= most_idle
        assert known <= most + most_idle
        for topic, cursor, position, dropped_then in random.sample(cursors[-30:], min(len(cursors), 3)):
            later = [(at, item) for each, at, item in published[position:] if each == topic]
            try:
                found = events.since(topic, cursor).result()
            except FellBehind:
                has_lost = any(each == topic for each, *_ in published[position:dropped])
                own = next((index for index, (_, at, _) in enumerate(published) if at == cursor), dropped_then)
                assert has_lost or dropped - own >= most_idle // 2
                outcomes["behind"] += 1
            else:
                assert [(each.cursor, each.item) for each in found] == later
                outcomes["served"] += 1
    assert len(outcomes) == 2


def test_a_reader_that_has_missed_nothing_goes_on_after_its_messages_are_gone():
    events = limited(2)
    unused = events.cursor("unused").result()
    first, second, *_ = publish(events, "aabb")
    assert items(events, "a", second) == items(events, "unused", unused) == []
    publish(events, ["a", "unused"])
    assert (items(events, "a", second), items(events, "unused", unused)) == (["a"], ["unused"])
    for cursor in 0, first, second + 1:
        with pytest.raises(FellBehind, match=f"'a' cannot continue at the cursor {cursor}"):
            items(events, "a", cursor)


@pytest.mark.parametrize("returns", [False, True])
def test_the_cursors_of_a_forgotten_topic_fall_behind(returns):
    events = limited(1, 4)
    cursors = [events.cursor("a").result(), *publish(events, "aa")]
    publish(events, "bcdefg" + "a" * returns)
    for cursor in cursors:
        with pytest.raises(FellBehind):
            items(events, "a", cursor)
    assert items(events, "a", 0) == ["a"] * returns
    cursor = events.cursor("a").result()
    publish(events, "a")
    assert items(events, "a", cursor) == ["a"]


def test_no_topic_is_forgotten_within_the_limit():
    events = limited(1, 3)
    (cursor,) = publish(events, "a")
    publish(events, "bcd" * 4)
    assert items(events, "a", cursor) == []


def test_a_lowered_limit_of_idle_topics_hides_no_gap():
    events = limited(1, 1000)
    cursor = events.cursor("a").result()
    publish(events, "ab")
    events.limit(1, 0).result()
    publish(events, "c")
    with pytest.raises(FellBehind):
        items(events, "a", cursor)


def test_the_history_and_each_result_are_bounded_in_bytes():
    events = limited(100, 100, 2_000_000)
    cursors = [events.publish("a", letter * 600_000).result() for letter in "wxyz"]
    assert events.kept().result()[0] == 3
    assert [item[0] for item in items(events, "a", cursors[0])] == ["x", "y"]
    events.limit(100, 100, 1000).result()
    with pytest.raises(ValueError, match="max_bytes is 1000"):
        events.publish("a", "x" * 1000).result()
    assert events.cursor("a").result() == cursors[-1]


def test_one_command_drops_a_bounded_number_of_messages(monkeypatch):
    monkeypatch.setattr(topics, "MAX_DROPPED", 2)
    events = limited(100, 100, 2100)
    publish(events, "a" * 10)
    events.publish("a", "x" * 1850).result()
    assert events.kept().result()[0] == 1, "a large message displaces enough small ones"
    events.limit(100).result()
    publish(events, "a" * 9)
    events.limit(1).result()
    publish(events, "a")
    assert [events.clear(limit=2).result() for _ in range(5)] == [2, 2, 2, 2, 0]


def test_bad_arguments_are_refused():
    events = limited(10)
    assert publish(events, ["", "x" * 256])
    for method, *rest in (events.publish, ""), (events.cursor,), (events.since, 0):
        with pytest.raises(ValueError, match="MAX_TOPIC_CHARACTERS"):
            method("x" * 257, *rest).result()
    for limit in 0, 1001:
        with pytest.raises(ValueError, match="MAX_LISTED"):
            items(events, "a", 0, limit)
    with pytest.raises(ConfigError, match="must run on the leader"):

        class Everywhere(Replicated, run_on="all"):
            events: Topics[str]


def test_a_command_publishes_all_its_messages_or_none():
    app = rehearse(App)
    subscription = app.events.subscribe("a", app.events.cursor("a").result())
    with pytest.raises(ValueError, match="empty"):
        app.announce("").result()
    app.announce("hello").result()
    first, second = next(subscription), next(subscription)
    assert first.item == second.item == "hello"
    assert first.cursor < second.cursor
    assert items(app.events, "a", 0, 1) == items(app.events, "b", 0) == ["hello"]
    subscription.close()
    assert list(subscription) == []


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_a_subscription_survives_cancelled_waits_and_ends_with_its_node():
    async with memory_cluster(1, machine=App) as cluster:
        raft = await cluster.leader()
        events = App(raft).events
        subscription = events.subscribe("a", await events.cursor("a"))
        with pytest.raises(TypeError, match="use async for"):
            iter(subscription)
        found = []
        for turns in range(40):
            await events.publish("a", str(turns))
            await asyncio.sleep(1)
            waiting = asyncio.ensure_future(anext(subscription))
            for _ in range(turns // 2):
                await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.wait([waiting])
            found.append((await anext(subscription) if waiting.cancelled() else waiting.result()).item)
        assert found == list(map(str, range(40)))
        await cluster.kill(raft.id)
        with pytest.raises(Stopped):
            await anext(subscription)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.thorough
async def test_a_subscription_waits_through_an_outage(caplog):
    async with memory_cluster(3, machine=App) as cluster:
        raft = await cluster.leader()
        events = App(raft, timeout=30).events
        waiting = asyncio.ensure_future(anext(events.subscribe("a", await events.cursor("a"))))
        others = [each for each in cluster.rafts if each != raft.id]
        for each in others:
            await cluster.kill(each)
        with caplog.at_level(logging.WARNING):
            await asyncio.sleep(120)
        assert caplog.text.count("the subscription to 'a' waits for the cluster") == 1
        for each in others:
            await cluster.start(each)
        await events.publish("a", "back")
        assert (await asyncio.wait_for(waiting, 30)).item == "back"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_message_wakes_only_the_subscribers_of_its_topic():
    def reads():
        return sum(each.calls for each in raft.machine.method_stats() if each.name == "events.since")

    async with memory_cluster(1, machine=App) as cluster:
        raft = await cluster.leader()
        events = App(raft).events
        for number in range(10):
            await events.publish(str(number), "old")
        names = [*map(str, range(20)), "0"]
        waiting = [asyncio.ensure_future(anext(events.subscribe(each, await events.cursor(each)))) for each in names]
        await asyncio.sleep(1)
        await events.publish("0", "new")
        await asyncio.sleep(1)
        assert [each for each, task in zip(names, waiting, strict=True) if task.done()] == ["0", "0"]
        assert reads() == 2
        for task in waiting:
            task.cancel()
        await asyncio.wait(waiting)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_waiting_subscriber_of_an_unused_topic_outlasts_forgotten_topics():
    async with memory_cluster(1, machine=App) as cluster:
        events = App(await cluster.leader()).events
        await events.limit(1, 4)
        waiting = asyncio.ensure_future(anext(events.subscribe("a", await events.cursor("a"))))
        for topic in [*map(str, range(20)), "a"]:
            await asyncio.sleep(1)
            await events.publish(topic, topic)
        assert (await asyncio.wait_for(waiting, 5)).item == "a"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_full_cluster_refuses_new_data_and_lets_readers_and_removals_finish(disks):  # noqa: F811
    class Both(App):
        hits: Counters

    async with memory_cluster(3, machine=Both, snapshots=disks.snapshots) as cluster:
        app = Both(await cluster.leader())
        subscription = app.events.subscribe("a", await app.events.cursor("a"))
        await app.events.publish("a", "before")
        await app.hits.increment("kept", ttl=inf)
        await disks.fill("n1", "n2", "n3")
        for call in app.events.publish("a", "refused"), app.hits.set("new", 1, inf):
            with pytest.raises(NoSpace):
                await call
        assert (await anext(subscription)).item == "before"
        assert await app.hits.items(after=None) == [("kept", 1)]
        assert (await app.events.clear(), await app.hits.clear()) == (1, 1)
        await subscription.aclose()


@pytest.mark.slow
async def test_a_late_cursor_of_the_empty_topic_repeats_no_message():
    class App(Replicated):
        events: Topics[str]

    events = rehearse(App).events
    empty = events.cursor("a").result()
    events.publish("a", "first").result()

    late = [empty, empty]  # as after a new mark, from a node that has yet to apply the message

    async def lagging_watch():
        while late:
            yield late.pop()
        yield events.publish("a", "second").result()

    async def since(*arguments):
        return events.since(*arguments).result()

    topics = SimpleNamespace(cursor=lambda _: SimpleNamespace(watch=lagging_watch), since=since)
    topics._raftkit = SimpleNamespace(is_blocking=False)
    subscription = Subscription(topics, "a", 0)
    assert [(await anext(subscription)).item for _ in range(2)] == ["first", "second"]
    await subscription.aclose()


@pytest.mark.virtual_time
async def test_a_subscriber_that_has_read_ahead_of_its_watch_gets_the_next_message_at_once():
    async with memory_cluster(1, machine=App) as cluster:
        events = App(await cluster.leader()).events
        await events.publish("t", "old")
        subscription = Subscription(events, "t", await events.cursor("t"))
        await events.publish("t", "first")
        subscription._must_read = True  # as after an outage
        assert (await anext(subscription)).item == "first"

        waiting = asyncio.ensure_future(anext(subscription))
        await asyncio.sleep(0.05)
        await events.publish("t", "second")
        assert (await asyncio.wait_for(waiting, 0.2)).item == "second"
        await subscription.aclose()
