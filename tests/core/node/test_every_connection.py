"""Every kind of connection serves every kind of call of a replicated class."""

import inspect
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial

import pytest

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.errors import BadCommand, ConfigError, WaitTimeout
from raftkit_core.recipes import WorkQueue
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client, SyncClient

pytestmark = pytest.mark.slow


class Depot(Replicated, run_on="leader"):
    stock: Counter[str]
    jobs: WorkQueue[str]

    @command
    def add(self, item: str) -> int:
        self.stock[item] += 1
        return self.stock[item]

    @command
    def add_soon(self, item: str) -> None:
        self.after(ms=20).add(item)

    @query
    def count(self, item: str) -> int:
        return self.stock[item]


class Other(Depot, name="other/1"):
    pass


CLIENTS = {
    "Client": Client,
    "SyncClient": SyncClient,
    "Client with retries": partial(Client, retry_writes=True),
    "SyncClient with retries": partial(SyncClient, retry_writes=True),
}
OPENERS = {
    "session": lambda handle: handle.open_session(),
    "lock": lambda handle: handle.lock("depot"),
    "leadership": lambda handle: handle.leadership(),
}
CONNECTIONS = [
    *[(handle, "itself") for handle in ("Raft", "SyncRaft", *CLIENTS)],
    *[(handle, way) for handle in ("Raft", "SyncRaft", "Client", "SyncClient") for way in ("session", "lock")],
    ("Raft", "leadership"),
    ("SyncRaft", "leadership"),
    ("Raft", "service"),
]


async def a_command(depot, item, done):
    assert [await done(depot.add(item)), await done(depot.add(item))] == [1, 2]


async def a_query(depot, item, done):
    await done(depot.add(item))
    assert await done(depot.count(item)) == 1


async def a_wait(depot, item, done):
    with pytest.raises(WaitTimeout):
        await done(depot.count(item).until(timeout=0.01))
    await done(depot.add_soon(item))
    assert await done(depot.count(item).until(timeout=60)) == 1


async def a_watch(depot, item, done):
    counts = depot.count(item).watch()
    for expected in range(2):
        assert (next(counts) if done is blocked else await anext(counts)) == expected
        await done(depot.add(item))
    counts.close() if done is blocked else await counts.aclose()


async def a_worker(depot, item, done):
    await done(depot.jobs.put(item, delay=0.02))
    job = await done(depot.jobs.take(timeout=60))
    assert (job.item, await done(depot.jobs.ack(job.receipt))) == (item, True)


async def blocked(call):
    return call.result()


async def awaited(call):
    return await call


@pytest.fixture(scope="module")
def node():
    (url,) = free_urls(1)
    hosts = []
    options = {"state_machine": Depot, "initial_cluster": {"n1": Node(url)}, "services": [hosts.append]}
    with open_raft("n1", storage="memory:", network=url, **options) as raft:
        raft.wait(60).any_leader()
        yield raft, url, hosts[0]


@pytest.mark.parametrize("calls", [a_command, a_query, a_wait, a_watch, a_worker])
@pytest.mark.parametrize(("handle", "way"), CONNECTIONS)
@pytest.mark.thorough(unless="^Raft-leadership-a_watch$")
def test_a_connection_serves_a_call(node, handle, way, calls, request):
    raft, url, host = node
    done = blocked if handle.startswith("Sync") else awaited

    async def play(connection):
        async with AsyncExitStack() as stack:

            async def enter(manager):
                return stack.enter_context(manager) if done is blocked else await stack.enter_async_context(manager)

            if handle in CLIENTS:
                connection = await enter(CLIENTS[handle]([url], timeout=60))
            if way != "itself":
                connection = host if way == "service" else await enter(OPENERS[way](connection))
            await calls(Depot(connection, timeout=60), request.node.name, done)
            with pytest.raises((ConfigError, BadCommand), match="not other/1"):
                await done(Other(connection).add("bolt"))

    if done is awaited:
        raft.run(play)
    else:
        with pytest.raises(StopIteration):  # it never suspends, so it needs no event loop
            play(raft).send(None)


@pytest.mark.parametrize("way", ["session", "leadership"])
def test_the_connections_of_a_blocking_node_are_async_in_its_event_loop(node, way):
    raft = node[0]
    with OPENERS[way](raft) as connection:
        made_outside = Depot(connection)
        assert raft.run(lambda _: made_outside.add(way)) == 1
        raft.run(lambda _: a_wait(Depot(connection), f"{way} inside", awaited))
        assert inspect.iscoroutinefunction(connection.write) == (way == "leadership")
