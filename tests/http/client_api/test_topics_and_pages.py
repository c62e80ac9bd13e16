"""Topics and permanent keys on every kind of connection, as JSON, and across the restore of a running cluster."""

import asyncio
from dataclasses import dataclass
from math import inf

import pytest
from connections import closed_after, connected, each_connection, is_blocking

from raftkit_core import Replicated
from raftkit_core.recipes import Counters, FellBehind, Topics
from raftkit_http import Client

pytestmark = pytest.mark.slow


@dataclass
class Note:
    text: str


class App(Replicated, name="app/1"):
    notes: Topics[Note]
    hits: Counters


@each_connection()
@pytest.mark.thorough(unless="^raftkit_cluster$")
async def test_every_connection_has_them(kind):
    async def result(call):
        return call.result() if is_blocking(kind) else await call

    async def program(app):
        cursor = await result(app.notes.cursor("a"))
        subscription = app.notes.subscribe("a", cursor)
        for text in "xy":
            cursor = await result(app.notes.publish("a", Note(text)))
            message = next(subscription) if is_blocking(kind) else await anext(subscription)
            assert (message.cursor, message.item) == (cursor, Note(text))
        subscription.close() if is_blocking(kind) else await subscription.aclose()
        behind = app.notes.subscribe("a", cursor + 1)
        with pytest.raises(FellBehind):
            next(behind) if is_blocking(kind) else await anext(behind)
        for key in "ba":
            await result(app.hits.increment(key, ttl=inf))
        assert await result(app.hits.ttl("a")) == inf
        assert await result(app.hits.items(1)) == [("b", 1)]
        assert await result(app.hits.items(1, after=None)) == [("a", 1)]
        assert await result(app.hits.clear()) == 2

    async with connected(kind, App) as cluster:
        await cluster.run(program(App(cluster.handle)))


@each_connection("SyncClient")
@pytest.mark.thorough
async def test_async_code_can_subscribe_through_a_blocking_client(kind):
    async with connected(kind, App) as cluster:
        notes = App(cluster.handle).notes
        async with closed_after(notes.subscribe("a", await notes.cursor("a"))) as subscription:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(subscription), 0.2)
            await notes.publish("a", Note("x"))
            assert (await anext(subscription)).item == Note("x")


async def test_callers_without_the_class_use_json():
    async with connected("Client", App) as cluster:
        command, query = cluster.handle.call_command, cluster.handle.call_query
        start = await query("notes.cursor", {"topic": "a"})
        cursor = await command("notes.publish", {"topic": "a", "item": {"text": "x"}})
        assert cursor < 2**53
        assert await query("notes.since", {"topic": "a", "cursor": start}) == [
            {"cursor": cursor, "item": {"text": "x"}}
        ]
        for key in "ba":
            await command("hits.set", {"key": key, "value": 1, "ttl": 1e308})
        assert await query("hits.ttl", {"key": "a"}) == inf
        assert await query("hits.items", {"limit": 1}) == [["b", 1]]
        assert await query("hits.items", {"limit": 1, "after": None}) == [["a", 1]]
        assert await command("hits.clear", {"prefix": "a"}) == 1
        (items,) = [each for each in (await cluster.handle.list_methods()).methods if each.name == "hits.items"]
        assert [(each.name, each.required) for each in items.parameters][-1] == ("after", False)


@each_connection("follower", "Client")
@pytest.mark.thorough(unless="follower")
async def test_after_a_restore_only_the_subscribers_of_lost_messages_fall_behind(kind, tmp_path):
    async with connected(kind, App) as cluster:
        notes, leader = App(cluster.handle, timeout=30).notes, cluster.nodes["n1"]
        await notes.publish("kept", Note("old"))
        async with Client([cluster.addresses["n1"].peer]) as client:
            applied = leader.metrics().value.applied_index
            await client.trigger_snapshot()
            await leader.wait(30).metrics(lambda now: bool(now.snapshot and now.snapshot.index >= applied), "")
            (file := tmp_path / "backup").write_bytes(b"".join([chunk async for chunk in client.read_snapshot()]))
        await notes.publish("lost", Note("old"))
        waiting = {
            topic: asyncio.ensure_future(anext(notes.subscribe(topic, await notes.cursor(topic))))
            for topic in ("kept", "lost", "unused")
        }
        await asyncio.sleep(1)
        await leader.admin.restore(file)
        for topic in [*waiting] * 2:
            await notes.publish(topic, Note("new"))
        async with asyncio.timeout(30):
            assert (await waiting["kept"]).item == (await waiting["unused"]).item == Note("new")
            with pytest.raises(FellBehind):
                await waiting["lost"]
