"""Every kind of connection, and what lets one program use the async and the blocking ones."""

import asyncio
import inspect
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing
from typing import Any, NamedTuple

import pytest

from raftkit_core import Node, Raft, SyncRaft, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client, SyncClient

try:
    from raftkit_core.testing.fixture_connections import FixtureCluster, FixtureNode
except ImportError:  # released/same_calls.py also runs on 0.1.20
    FixtureCluster = FixtureNode = type(None)

CONNECTIONS = {
    "leader": Raft,
    "follower": Raft,
    "SyncRaft": SyncRaft,
    "Client": Client,
    "Client+retries": Client,
    "SyncClient": SyncClient,
    "SyncClient+retries": SyncClient,
    "raftkit_node": FixtureNode,
    "raftkit_cluster": FixtureCluster,
}


def is_blocking(kind):
    return issubclass(CONNECTIONS[kind], SyncRaft | SyncClient)


def _marks(kind):
    if CONNECTIONS[kind] is FixtureCluster:
        return [pytest.mark.virtual_time]  # whatever --loop says
    return [pytest.mark.real_io] if is_blocking(kind) else []


def each_connection(*kinds):
    """For tests in ``tests/http``, where the async connections run in virtual time."""
    chosen = [pytest.param(kind, marks=_marks(kind)) for kind in kinds or CONNECTIONS]
    return pytest.mark.parametrize("kind", chosen)


def methods_of(*owners):
    return {name for each in owners for name in dir(each) if name[0] != "_" and inspect.isfunction(getattr(each, name))}


class Connected(NamedTuple):
    kind: str
    handle: Any
    nodes: dict[str, Raft | SyncRaft]
    addresses: dict[str, Node]

    async def run(self, program):
        """Run a coroutine that uses ``handle``. For a blocking one, it runs in a thread without an event loop."""
        return await (asyncio.to_thread(_without_loop, program) if is_blocking(self.kind) else program)


def _without_loop(program):
    with pytest.raises(StopIteration) as end:
        program.send(None)
    return end.value.value


@asynccontextmanager
async def connected(kind, machine="kv", *, has_spare=False):
    """A cluster of n1, which leads, and n2, at which most connections are. The spare node n3 is not a member."""
    owner = CONNECTIONS[kind]
    async with AsyncExitStack() as stack:
        if owner is FixtureCluster:
            sim = FixtureCluster(nodes=2 + has_spare, voters=2, **({} if machine == "kv" else {"machine": machine}))
            stack.push_async_callback(sim.close)
            await sim.leader()
            yield Connected(kind, sim, {n: sim.raft(n) for n in sim.ids}, {n: sim.address(n) for n in sim.ids})
            return
        addresses = {f"n{number}": Node(url) for number, url in enumerate(free_urls(2 + has_spare), 1)}
        nodes = {}
        for name, address in addresses.items():
            opening = open_raft(name, storage="memory:", network=address.peer, state_machine=machine)
            if name == "n2" and issubclass(owner, SyncRaft):
                nodes[name] = await asyncio.to_thread(opening.result)
                stack.push_async_callback(asyncio.to_thread, nodes[name].shutdown)
            else:
                nodes[name] = await stack.enter_async_context(opening)
        await nodes["n1"].initialize({name: addresses[name] for name in ("n1", "n2")})
        await on_node(nodes["n2"], lambda raft: raft.read(lambda _: None, timeout=30))
        handle = nodes["n1" if kind == "leader" else "n2"]
        options = {"timeout": 30, "discover": False, "retry_writes": kind.endswith("retries")}
        if owner is Client:
            handle = await stack.enter_async_context(Client([addresses["n2"].peer], **options))
        elif owner is SyncClient:
            handle = SyncClient([addresses["n2"].peer], **options)
            stack.push_async_callback(asyncio.to_thread, handle.close)
        elif owner is FixtureNode:
            handle = FixtureNode(handle)
        yield Connected(kind, handle, nodes, addresses)


async def on_node(node, call):
    return await (asyncio.to_thread(node.run, call) if isinstance(node, SyncRaft) else call(node))


async def done(result):
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def entered(block):
    async with AsyncExitStack() as stack:
        yield await stack.enter_async_context(block) if hasattr(block, "__aenter__") else stack.enter_context(block)


async def take(watch, count):
    return [await anext(watch) if hasattr(watch, "__anext__") else next(watch) for _ in range(count)]


def closed_after(watch):
    return entered(aclosing(watch) if hasattr(watch, "__anext__") else closing(watch))
