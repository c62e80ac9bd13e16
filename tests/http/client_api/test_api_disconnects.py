"""Clients that leave or fall silent. The node frees their requests without the garbage collector, which runs rarely."""

import asyncio
import gc
from collections.abc import Iterator
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import web
from waiting import eventually

from raftkit_http.protocol.frames import DIRECT_HEADERS, LENGTH_BYTES
from raftkit_http.routes import websocket

pytestmark = pytest.mark.slow

LARGE = b"v" * 900_000
KEYS = 12
"""So many large values fill the buffers of a connection."""
WEBSOCKET = f"Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n"


@pytest.fixture
def no_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def requests_in_memory(node: Any) -> list[web.Request]:
    """The requests of the clients below, which all send the header X-Leaves."""
    found = [each for each in gc.get_objects() if type(each) is web.Request]
    return [request for request in found if request.headers.get("X-Leaves") == node.url]


async def send(node: Any, line: str, headers: str = "", body: bytes = b"") -> asyncio.StreamWriter:
    """Send a request, and read nothing."""
    _, writer = await asyncio.open_connection("127.0.0.1", node.server.port)
    writer.transport.pause_reading()
    writer.write(f"{line} HTTP/1.1\r\nHost: localhost\r\nX-Leaves: {node.url}\r\n{headers}\r\n".encode() + body)
    return writer


async def fill(node: Any) -> None:
    for number in range(KEYS):
        assert (await node.ask("PUT", f"/v1/kv/k{number}", data=LARGE))[0] == 200


async def close_a_websocket(node: Any) -> None:
    async with node.http.ws_connect(f"{node.url}/v1/ws", headers={"X-Leaves": node.url}):
        assert requests_in_memory(node)


async def leave_amid_a_body(node: Any) -> None:
    writer = await send(node, "PUT /v1/kv/k", f"Content-Length: {len(LARGE)}\r\n", LARGE[:50_000])
    await eventually(lambda: node.api.received.used_bytes)
    writer.transport.abort()


async def leave_amid_a_response(node: Any) -> None:
    await fill(node)
    body = b'{"list": {}}'
    headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    writer = await send(node, "POST /v1/read", headers, body)
    await eventually(lambda: node.api.unsent.used_bytes)
    await asyncio.sleep(0.1)
    writer.transport.abort()


async def leave_amid_a_watch(node: Any) -> None:
    writer = await send(node, "GET /v1/watch")
    await eventually(lambda: node.api.watches)
    await fill(node)
    writer.transport.abort()


async def leave_amid_websocket_responses(node: Any) -> None:
    await fill(node)
    writer = await send(node, "GET /v1/ws", f"Connection: Upgrade\r\n{WEBSOCKET}")
    await eventually(lambda: node.api.sockets)
    for number in range(KEYS):
        frame = msgspec.msgpack.encode([number, "read", {"get": {"key": f"k{number}"}}])
        writer.write(bytes([0x82, 0x80 | len(frame), 0, 0, 0, 0]) + frame)
    await eventually(lambda: node.api.unsent.used_bytes)
    writer.transport.abort()


async def connect_directly(node: Any) -> asyncio.StreamWriter:
    upgrade = "".join(f"{name}: {value}\r\n" for name, value in DIRECT_HEADERS.items())
    writer = await send(node, "GET /v1/ws", upgrade + WEBSOCKET)
    await eventually(lambda: node.api.sockets)
    return writer


async def close_a_direct_connection(node: Any) -> None:
    writer = await connect_directly(node)
    writer.transport.abort()


async def leave_amid_direct_responses(node: Any) -> None:
    await fill(node)
    writer = await connect_directly(node)
    for number in range(KEYS):
        frame = msgspec.msgpack.encode([number, "read", {"get": {"key": f"k{number}"}}])
        writer.write(len(frame).to_bytes(LENGTH_BYTES, "big") + frame)
    await eventually(lambda: node.api.unsent.used_bytes)
    writer.transport.abort()


@pytest.mark.parametrize(
    "leave",
    [
        close_a_websocket,
        close_a_direct_connection,
        leave_amid_a_body,
        leave_amid_a_response,
        leave_amid_a_watch,
        leave_amid_websocket_responses,
        leave_amid_direct_responses,
    ],
)
@pytest.mark.thorough(keep_one_in=2)
async def test_a_request_is_freed_when_its_client_has_left(api_node: Any, no_collector: None, leave: Any) -> None:
    async with api_node() as node:
        await leave(node)
        await eventually(lambda: not requests_in_memory(node))


async def test_a_silent_client_is_pinged_twice_and_then_disconnected(
    api_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket, "PING_SECONDS", 0.1)
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws", autoping=False) as socket:
        async with asyncio.timeout(20):
            received = [message.type async for message in socket]
        assert received.count(aiohttp.WSMsgType.PING) == 2
        await eventually(lambda: not node.api.sockets)


async def test_a_client_that_answers_pings_stays_connected(api_node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(websocket, "PING_SECONDS", 0.25)
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws", autoping=False) as socket:
        for _ in range(websocket.UNANSWERED_PINGS + 2):
            assert (await socket.receive(timeout=20)).type is aiohttp.WSMsgType.PING
            await socket.pong()
        assert len(node.api.sockets) == 1
