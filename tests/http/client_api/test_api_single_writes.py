"""A single write of a WebSocket or a POST needs no task of its own, and is limited and answered like any other."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from library_nodes import cluster

from raftkit_core.errors import ForwardToLeader, OutcomeUnknown, QuorumNotEnough
from raftkit_core.types.kv import Put
from raftkit_http.api.middleware import ApiLimits
from raftkit_http.routes.websocket import SMALL_BYTES

pack = msgspec.msgpack.encode
PUT = Put("k", b"v")


async def write(socket: aiohttp.ClientWebSocketResponse, command: Any = PUT) -> None:
    await socket.send_bytes(pack([1, "writes", [None, [[0, 0, pack(command)]]]]))


async def outcome(socket: aiohttp.ClientWebSocketResponse) -> Any:
    """The result of the one write of the next response, or the code of its error."""
    _, ok, data = msgspec.msgpack.decode(await socket.receive_bytes(timeout=30))
    if ok:
        ((ok, data),) = data
    return data["result"] if ok else data["code"]


def is_idle(api: Any) -> bool:
    return not (api.changes or api.requests.count or api.writing.used_bytes or api.received.used_bytes)


async def test_the_leader_starts_no_task_for_a_single_write(tmp_path: Path) -> None:
    loop, started = asyncio.get_running_loop(), []

    def start(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        started.append(coroutine.__qualname__)
        return asyncio.Task(coroutine, loop=loop, **options)

    async with cluster(tmp_path, machine="kv") as nodes, aiohttp.ClientSession(nodes.urls["n1"]) as http:
        async with http.ws_connect("/v1/ws") as socket:
            await write(socket)
            first = (await outcome(socket))["revision"]
            loop.set_task_factory(start)
            for number in range(1, 21):
                await write(socket)
                assert (await outcome(socket))["revision"] == first + number
                async with http.put("/v1/kv/other", data=b"v", params={"if_revision": 1}) as refused:
                    first += refused.status == 409
            loop.set_task_factory(None)
        async with http.get("/metrics") as response:
            assert "\nraftkit_proposal_seconds_count 21.0\n" in await response.text()
    assert not [name for name in started if name.startswith(("SocketConnection", "Call."))]


async def test_a_write_that_meets_a_leadership_transfer_is_forwarded(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, "kv") as nodes, aiohttp.ClientSession() as http:
        name = await nodes.leader()
        leader = nodes.rafts[name]
        propose, proposed = leader.client_write_ff, []

        def transfer_first(command: Any, *, timeout: float) -> asyncio.Future[Any]:
            leader.trigger().transfer_leader(nodes.followers[0])
            proposed.append(propose(command, timeout=timeout))
            return proposed[0]

        leader.client_write_ff = transfer_first
        async with http.ws_connect(f"{nodes.urls[name]}/v1/ws") as socket:
            await write(socket)
            assert (await outcome(socket))["previous_revision"] == 0
        assert isinstance(proposed[0].exception(), ForwardToLeader)


@pytest.mark.parametrize(
    ("error", "attempts"), [(OutcomeUnknown("late"), 1), (QuorumNotEnough("one of three"), 2), (KeyError("bug"), 1)]
)
async def test_a_failed_write_is_tried_again_only_if_it_is_in_no_log(
    api_node: Any, error: Exception, attempts: int
) -> None:
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws") as socket:
        tried = []

        async def fail(command: Any, *, timeout: float) -> None:
            tried.append(command)
            raise error

        node.raft.write = fail
        await write(socket)
        assert await outcome(socket) == getattr(error, "code", "INTERNAL")
        assert len(tried) == attempts
        assert is_idle(node.api)


@pytest.mark.parametrize("size", [0, 70, 71, 72, 73, 74, 75, 76, 77, 78, 79, 80, 300, SMALL_BYTES - 40, 70_000])
async def test_a_result_of_any_size_arrives(api_node: Any, fake_raft: Any, size: int) -> None:
    async with api_node(fake_raft(machine="echo/1")) as node, node.http.ws_connect(f"{node.url}/v1/ws") as socket:
        node.raft.machine.apply = lambda _: ["x" * size]
        await write(socket, {})
        assert await outcome(socket) == "x" * size
        await node.ask("GET", "/v1/status")
        assert is_idle(node.api)


async def test_a_single_write_counts_towards_the_limits_and_is_answered_before_the_node_closes(api_node: Any) -> None:
    async with (
        api_node(limits=ApiLimits(max_requests=1, close_timeout=60)) as node,
        node.http.ws_connect(f"{node.url}/v1/ws") as first,
        node.http.ws_connect(f"{node.url}/v1/ws") as second,
    ):
        node.raft.hold = asyncio.Event()
        await write(first)
        await asyncio.wait_for(node.raft.arrived.wait(), 60)
        assert node.api.writing.used_bytes > 0
        await write(second)
        assert await outcome(second) == "OVERLOADED"
        closing = asyncio.create_task(node.api.close())
        await write(second)
        assert await outcome(second) == "STOPPED"
        node.raft.hold.set()
        assert (await outcome(first))["revision"] == 1
        await asyncio.gather(closing, first.receive(), second.receive())
        assert is_idle(node.api)


async def test_a_closing_node_waits_for_a_post_that_writes(api_node: Any) -> None:
    async with api_node(limits=ApiLimits(close_timeout=60)) as node:
        node.raft.hold = asyncio.Event()
        posting = asyncio.create_task(node.ask("PUT", "/v1/kv/k", data=b"v"))
        await asyncio.wait_for(node.raft.arrived.wait(), 60)
        closing = asyncio.create_task(node.api.close())
        await node.http.get(f"{node.url}/livez")
        assert not closing.done()
        node.raft.hold.set()
        assert (await posting)[0] == 200
        await closing
        assert is_idle(node.api)
