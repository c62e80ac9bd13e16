"""What a client sends over which WebSocket, and how long it keeps one."""

import asyncio
from pathlib import Path
from typing import Any, get_args

import aiohttp
import msgspec
import pytest
from library_nodes import cluster, connection_of, proxy

from raftkit_core.node.server_access import NodeAccess
from raftkit_core.types.kv import Get
from raftkit_http import Client
from raftkit_http.api import middleware as guard
from raftkit_http.client import pipeline
from raftkit_http.routes.frames import PostPath

pytestmark = pytest.mark.slow


@pytest.fixture
def posted(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The paths of the HTTP requests whose bodies nodes have read."""
    paths: list[str] = []
    read_body = guard.read_body

    def noting(request: Any, *more: Any) -> Any:
        paths.append(request.path)
        return read_body(request, *more)

    monkeypatch.setattr(guard, "read_body", noting)
    return paths


async def answered(url: str, route: str) -> float:
    async with aiohttp.ClientSession() as http, http.get(f"{url}/metrics") as answer:
        lines = (await answer.text()).splitlines()
    name = f'raftkit_http_requests_total{{route="{route}",status="200"}}'
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


@pytest.mark.real_io
@pytest.mark.parametrize(("version", "by_post"), [(2, set()), (99, {"/v1/places", "/v1/places/leave"})])
async def test_locks_use_a_websocket_unless_the_node_refuses_its_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, posted: list[str], version: int, by_post: set[str]
) -> None:
    monkeypatch.setattr("raftkit_http.client.transport.SESSION_SOCKET", f"/v1/ws?version={version}")
    async with cluster(tmp_path, machine="kv") as nodes, Client([nodes.urls["n1"]]) as client:
        async with client.elect("boss", b"\xff\x00"):
            assert (await client.elected("boss")).value == b"\xff\x00"
        assert await client.elected("boss") is None
        assert set(posted) == {"/v1/sessions", *by_post}
        assert await answered(nodes.urls["n1"], "/v1/places/leave") >= 1


@pytest.mark.real_io
async def test_a_lock_does_not_wait_behind_writes(tmp_path: Path) -> None:
    async with (
        cluster(tmp_path, machine="kv") as nodes,
        proxy(nodes.urls["n1"]) as front,
        Client([front.url], discover=False, timeout=60) as client,
    ):
        await client.kv_put("k", b"v")
        front.hold = 1
        writing = asyncio.create_task(client.kv_put("k", b"never answered"))
        async with client.lock("report") as held:
            assert held.is_valid
        assert not writing.done()
        writing.cancel()


@pytest.mark.real_io
@pytest.mark.thorough
async def test_a_client_of_a_follower_sends_lock_requests_to_the_leader(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, machine="kv") as nodes:
        leader = (await nodes.leader()).id
        for raft in nodes.rafts.values():
            await raft.read(Get("k"))  # after a read, the node knows the leader and its address
            raft.runtime_config().elect(False)
        async with Client([nodes.urls[nodes.followers[0]]]) as client, client.lock("report"):
            pass
        assert await answered(nodes.urls[leader], "/v1/places/leave") >= 1


@pytest.mark.parametrize("op", get_args(PostPath))
async def test_a_bad_body_is_refused_and_the_socket_stays_open(api_node: Any, op: str) -> None:
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws?version=2") as socket:
        for number, body in enumerate([None, {}, {"session": 1}, [b"x"]]):
            await socket.send_bytes(msgspec.msgpack.encode([number, op, body]))
            answer_id, is_ok, error = msgspec.msgpack.decode(await socket.receive_bytes(timeout=5))
            assert (answer_id, is_ok, error["code"]) == (number, False, "BAD_REQUEST")


async def test_an_idle_socket_is_closed_and_the_next_write_opens_another(
    api_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "PIPELINE_IDLE_SECONDS", 0.01)
    async with api_node() as node, Client([node.url]) as client:
        for revision in (2, 3):
            assert (await client.kv_put("k", b"v")).revision == revision
            closed, _ = await asyncio.wait([connection_of(client).task], timeout=10)
            assert closed


async def test_a_socket_that_waits_for_an_answer_is_not_idle(api_node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "PIPELINE_IDLE_SECONDS", 0.2)
    async with api_node() as node, proxy(node.url) as front, Client([front.url], discover=False) as client:
        await client.kv_put("k", b"v")
        await asyncio.sleep(1.5 * pipeline.PIPELINE_TICK_SECONDS)
        front.frozen.clear()
        asyncio.get_running_loop().call_later(0.4, front.frozen.set)
        assert (await client.kv_put("k", b"v")).revision == 3


@pytest.mark.real_io
@pytest.mark.thorough
async def test_a_socket_that_waits_for_a_lock_is_not_closed_as_silent_or_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, posted: list[str]
) -> None:
    monkeypatch.setattr(pipeline, "PIPELINE_IDLE_SECONDS", 0.01)
    async with cluster(tmp_path, machine="kv") as nodes, Client([nodes.urls["n1"]]) as client:

        async def work() -> None:
            async with client.lock("report"):
                pass

        raft = nodes.rafts["n1"]
        async with raft.lock("report"):
            before = await NodeAccess(raft).line("lock/report")
            waiting = asyncio.create_task(work())
            assert (await NodeAccess(raft).line("lock/report", after=before.revision)).waiting == 1
            await asyncio.sleep(0.5)
        await asyncio.wait_for(waiting, 10)
        assert await answered(nodes.urls["n1"], "/v1/places/granted") == 1
        assert set(posted) == {"/v1/sessions"}


@pytest.mark.real_io
async def test_only_the_session_of_locks_is_kept_alive_over_the_socket(tmp_path: Path, posted: list[str]) -> None:
    async with cluster(tmp_path, machine="kv") as nodes, Client([nodes.urls["n1"]]) as client:
        async with client.lock("report") as held:
            await held.session._send_keep_alive(5)
        assert "/v1/sessions/keep-alive" not in posted
        async with client.open_session() as session:
            await session._send_keep_alive(5)
        assert "/v1/sessions/keep-alive" in posted
