"""The pipelining WebSocket."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import msgspec
import pytest

from raftkit_core import Config
from raftkit_core.errors import QuorumNotEnough
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.types.kv import Put
from raftkit_http.api.middleware import ApiLimits
from raftkit_http.routes import frame_server
from raftkit_http.routes.websocket import SocketConnection

pack = msgspec.msgpack.encode


def put(number: int) -> bytes:
    return pack([number, "write", pack(Put(f"k{number}", b"v"))])


async def receive(socket: aiohttp.ClientWebSocketResponse) -> Any:
    return msgspec.msgpack.decode(await socket.receive_bytes(timeout=5))


async def test_writes_and_reads_are_pipelined_and_answered_by_their_ids(api_node: Any) -> None:
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws") as socket:
        for number in range(20):
            await socket.send_bytes(put(number))
        answers = {}
        for _ in range(20):
            number, ok, data = await receive(socket)
            answers[number] = (ok, data["log_index"])
        assert answers == {number: (True, number + 2) for number in range(20)}, "in the order they were sent"
        await socket.send_bytes(pack([99, "read", {"get": {"key": "k3"}, "consistency": "stale"}]))
        assert await receive(socket) == [99, True, {"item": {"key": "k3", "revision": 5, "value": "v"}}]


@pytest.mark.parametrize(
    "frame",
    [
        [1, "write", b"\xc1"],
        [1, "write", {"put": {}}],
        [1, "read", {"get": {"key": 5}}],
        [1, "read", {}],
        [1, "read", None],
    ],
)
async def test_a_bad_request_is_refused_and_the_connection_goes_on(api_node: Any, frame: Any) -> None:
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws") as socket:
        await socket.send_bytes(pack(frame))
        number, ok, error = await receive(socket)
        assert (number, ok) == (1, False)
        assert error["code"] in ("BAD_REQUEST", "BAD_COMMAND")
        await socket.send_bytes(put(2))
        assert (await receive(socket))[:2] == [2, True]


@pytest.mark.parametrize(
    "frame", [b"", b"\xc1", pack([1, "write"]), pack(["1", "write", b""]), pack([1, "eval", b""]), pack({"id": 1})]
)
async def test_an_invalid_frame_closes_the_connection(api_node: Any, frame: bytes) -> None:
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws") as socket:
        await socket.send_bytes(frame)
        message = await socket.receive(timeout=5)
        assert message.type in (aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSED)
        assert socket.close_code == 1007


async def test_a_text_message_closes_the_websocket(api_node: Any) -> None:
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws") as socket:
        await socket.send_str("[]")
        await socket.receive(timeout=5)
        assert socket.close_code == 1003


async def test_an_error_of_the_raft_is_answered_with_its_outcome(api_node: Any) -> None:
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws") as socket:
        node.fail("write", QuorumNotEnough("one of three"))
        await socket.send_bytes(put(1))
        number, ok, error = await receive(socket)
    assert (number, ok, error["code"], error["outcome"]) == (1, False, "NO_QUORUM", "not_applied")


async def test_no_more_requests_run_at_once_than_the_window_allows(api_node: Any) -> None:
    async with (
        api_node(limits=ApiLimits(max_socket_window=2)) as node,
        node.http.ws_connect(f"{node.url}/v1/ws") as socket,
    ):
        arrivals = node.record("write")
        node.log.hold = asyncio.Event()
        for number in range(10):
            await socket.send_bytes(put(number))
        await asyncio.wait_for(node.log.arrived.wait(), 60)
        await node.ask("GET", "/v1/status")  # these round trips give the server time to process the frames
        await node.ask("GET", "/v1/status")
        assert len(arrivals) == 2
        node.log.hold.set()
        assert [(await receive(socket))[0] for _ in range(10)] == list(range(10))


@asynccontextmanager
async def full_window(api_node: Any, **limits: int) -> AsyncIterator[tuple[Any, aiohttp.ClientWebSocketResponse]]:
    """A node that holds back all responses until it is released, and a socket whose window is full."""
    async with (
        api_node(limits=ApiLimits(max_socket_window=2, **limits)) as node,
        node.http.ws_connect(f"{node.url}/v1/ws", autoping=False) as socket,
    ):
        node.log.hold = asyncio.Event()
        for number in range(5):
            await socket.send_bytes(put(number))
        await asyncio.wait_for(node.log.arrived.wait(), 60)
        yield node, socket


async def test_pings_are_answered_while_the_window_is_full(api_node: Any) -> None:
    async with full_window(api_node) as (node, socket):
        await socket.ping(b"still there?")
        message = await socket.receive(timeout=5)
        assert (message.type, bytes(message.data)) == (aiohttp.WSMsgType.PONG, b"still there?")
        node.log.hold.set()
        assert [(await receive(socket))[0] for _ in range(5)] == list(range(5))


async def test_a_close_is_answered_while_the_window_is_full_and_cancels_waiting_requests(api_node: Any) -> None:
    async with full_window(api_node) as (node, socket):
        await socket.close()
        assert socket.close_code is not None
        node.log.hold.set()
        await node.ask("GET", "/v1/status")
        await node.ask("GET", "/v1/status")
        assert len(node.written) == 2


@pytest.mark.parametrize("bound", ["max_socket_waiting", "SOCKET_WINDOW_BYTES"])
async def test_requests_beyond_a_full_window_are_refused_with_a_definite_outcome(
    api_node: Any, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    limits = {"max_socket_waiting": 3} if bound == "max_socket_waiting" else {}
    if not limits:
        monkeypatch.setattr(frame_server, "SOCKET_WINDOW_BYTES", 3 * len(put(0)))
    async with full_window(api_node, **limits) as (node, socket):
        for number in (5, 6):
            await socket.send_bytes(put(number))
            refused, ok, error = await receive(socket)
            assert (refused, ok, error["code"], error["outcome"]) == (number, False, "OVERLOADED", "not_applied")
        node.log.hold.set()
        assert [(await receive(socket))[:2] for _ in range(5)] == [[number, True] for number in range(5)]
        await socket.send_bytes(put(7))
        assert (await receive(socket))[:2] == [7, True]


async def test_a_request_that_times_out_in_the_queue_changed_nothing(api_node: Any) -> None:
    async with full_window(api_node) as (node, socket):
        await socket.send_bytes(pack([9, "write", pack(Put("late", b"v")), 1]))
        await socket.ping()
        await socket.receive(timeout=5)
        await asyncio.sleep(0.005)
        node.log.hold.set()
        answers = {}
        for _ in range(6):
            number, ok, data = await receive(socket)
            answers[number] = ok or (data["code"], data["outcome"])
        assert answers == dict.fromkeys(range(5), True) | {9: ("OVERLOADED", "not_applied")}
        assert "late" not in node.data


async def test_more_sockets_than_the_limit_are_refused(api_node: Any) -> None:
    async with api_node(limits=ApiLimits(max_sockets=1)) as node, node.http.ws_connect(f"{node.url}/v1/ws"):
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await node.http.ws_connect(f"{node.url}/v1/ws")
        assert refused.value.status == 503


async def test_a_socket_is_closed_when_the_node_stops(api_node: Any) -> None:
    async with api_node() as node, node.http.ws_connect(f"{node.url}/v1/ws") as socket:
        closing = asyncio.create_task(node.api.close())
        await socket.receive(timeout=5)
        await closing
        assert socket.close_code == 1001
        assert not node.api.sockets


async def test_a_page_of_another_origin_gets_no_socket(api_node: Any) -> None:
    async with api_node() as node:
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await node.http.ws_connect(f"{node.url}/v1/ws", origin="http://evil.example")
        assert refused.value.status == 403


class TooLargeResults(SimpleStateMachine):
    state_type = Any
    name = "large/1"

    def apply(self, command: Any) -> int:
        return 2**70

    def get_state(self) -> None:
        return None

    def set_state(self, state: None) -> None:
        pass


async def test_a_result_that_cannot_be_encoded_is_answered_with_an_error(
    api_node: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """The write was applied, so its sender must get an error rather than no response."""
    async with api_node(machine=TooLargeResults) as node, node.http.ws_connect(node.url + "/v1/ws") as socket:
        await socket.send_bytes(msgspec.msgpack.encode([7, "write", msgspec.msgpack.encode({"a": 1})]))
        number, ok, error = await receive(socket)
    assert (number, ok, error["code"], error["outcome"]) == (7, False, "INTERNAL", "unknown")
    assert "cannot be encoded" in caplog.text


@pytest.mark.slow
async def test_a_client_that_does_not_read_holds_only_one_response_in_memory(api_node: Any) -> None:
    size, count = 1024 * 1024, 60
    async with (
        api_node(machine="plugin-kv", config=Config(max_entry_bytes=size + 1024)) as node,
        node.http.ws_connect(f"{node.url}/v1/ws", max_msg_size=0) as socket,
    ):
        reads = node.record("read")
        await node.raft.write(Put("big", b"v" * size))
        transport = socket._conn.transport
        transport.pause_reading()
        for number in range(count):
            await socket.send_bytes(pack([number, "reads", ["linearizable", ["big"]]]))
        async with asyncio.timeout(60):
            while len(reads) < count or not node.api.unsent.used_bytes:  # noqa: ASYNC110 (plain data)
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)
        assert size <= node.api.unsent.used_bytes < 2 * size
        transport.resume_reading()
        assert [(await receive(socket))[:2] for _ in range(count)] == [[number, True] for number in range(count)]
        async with asyncio.timeout(60):
            while node.api.unsent.used_bytes:  # noqa: ASYNC110 (what is waited for is plain data)
                await asyncio.sleep(0)


async def test_reads_are_refused_while_other_clients_leave_too_many_responses_unread(api_node: Any) -> None:
    async with (
        api_node(limits=ApiLimits(max_unsent_bytes=1000)) as node,
        node.http.ws_connect(f"{node.url}/v1/ws") as socket,
    ):
        node.api.unsent.occupy("127.0.0.1", 1001)
        await socket.send_bytes(pack([1, "reads", ["stale", ["k"]]]))
        number, ok, error = await receive(socket)
        assert (number, ok, error["code"], error["outcome"]) == (1, False, "OVERLOADED", "not_applied")
        node.api.unsent.release("127.0.0.1", 1001)
        await socket.send_bytes(pack([2, "reads", ["stale", ["k"]]]))
        assert await receive(socket) == [2, True, [None]]


async def test_connections_are_closed_in_the_order_of_their_arrival_so_that_simulated_runs_repeat(
    api_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed, shut_down = [], SocketConnection.shut_down

    async def noted(connection: SocketConnection) -> None:
        closed.append(int(connection._call.request.headers["X-Number"]))
        await shut_down(connection)

    monkeypatch.setattr(SocketConnection, "shut_down", noted)
    async with api_node() as node:
        sockets = [await node.http.ws_connect(f"{node.url}/v1/ws", headers={"X-Number": str(n)}) for n in range(12)]
        await asyncio.gather(node.api.close(), *(socket.receive() for socket in sockets))
    assert closed == list(range(12))
