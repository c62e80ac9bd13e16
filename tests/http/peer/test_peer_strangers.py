"""Invalid data on a peer port is refused and affects no other connection."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp
import pytest
from peer_pairs import AMPLE, BEAT, MIB, Pair, append, make_factory, pair

from raftkit_core.errors import PeerBusy, RPCTimeout, Unreachable
from raftkit_core.network import calls
from raftkit_core.network.wire import Kind, decode_frame, encode_frame, encode_request
from raftkit_core.testing.recording_service import RecordingService
from raftkit_core.types.ids import MAX_FRAME_BYTES
from raftkit_core.types.membership import Node
from raftkit_http.peer import accept as peers
from raftkit_http.protocol import frames


class RawPeer:
    """A raw peer connection, on which the test writes the frames itself."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, frame: bytes) -> None:
        self.writer.write(len(frame).to_bytes(4, "big") + frame)

    async def receive(self) -> bytes:
        size = int.from_bytes(await self.reader.readexactly(4), "big")
        return await self.reader.readexactly(size)

    async def is_closed_without_answer(self) -> bool:
        try:
            return await asyncio.wait_for(self.reader.read(1), AMPLE) == b""
        except ConnectionError:
            return True


REQUEST = "GET /raft/v1/default/{lane} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n"


@asynccontextmanager
async def raw_peer(p: Pair, lane: str) -> AsyncIterator[RawPeer]:
    reader, writer = await asyncio.open_connection("127.0.0.1", p.target.server.port)
    headers = "".join(f"{name}: {value}\r\n" for name, value in frames.UPGRADE_HEADERS.items())
    writer.write(REQUEST.format(lane=lane, headers=headers).encode())
    head = await reader.readuntil(b"\r\n\r\n")
    assert head.startswith(frames.SWITCHING.removesuffix(b"\r\n"))
    try:
        yield RawPeer(reader, writer)
    finally:
        writer.close()


async def greet(raw: RawPeer, p: Pair) -> None:
    hello = encode_request(Kind.HELLO, p.caller.local_hello("n2"))
    raw.send(encode_frame(Kind.HELLO, 0, 1000, hello))
    assert decode_frame(await raw.receive()).kind == Kind.ANSWER


GARBAGE = [b"", b"\xc1", b"GET / HTTP/1.1", b"\x94\x63\x01\x01\xc0", b"\x94\x04\x01\x01\xc0", b"\x91" * 3000]


@pytest.mark.claim("threat-N9")
@pytest.mark.parametrize("garbage", GARBAGE, ids=[data[:6].hex() or "empty" for data in GARBAGE])
@pytest.mark.parametrize("greeted", [False, True], ids=["before hello", "after hello"])
async def test_a_garbage_frame_closes_that_connection_and_nothing_else(garbage: bytes, greeted: bool) -> None:
    async with pair() as p:
        await p.net.heartbeat(BEAT, AMPLE)
        async with raw_peer(p, "control") as raw:
            if greeted:
                await greet(raw, p)
            raw.send(garbage)
            assert await raw.is_closed_without_answer()
        await p.net.heartbeat(BEAT, AMPLE)


@pytest.mark.claim("threat-T3")
async def test_requests_before_hello_are_refused() -> None:
    async with pair() as p:
        async with raw_peer(p, "control") as raw:
            raw.send(encode_frame(Kind.HEARTBEAT, 1, 100, encode_request(Kind.HEARTBEAT, BEAT)))
            assert await raw.is_closed_without_answer()
        assert p.service.calls == []


@pytest.mark.claim("threat-T6")
async def test_the_control_connection_refuses_large_frames_and_appends() -> None:
    async with pair() as p:
        for frame in (
            encode_frame(Kind.APPEND_ENTRIES, 1, 100, encode_request(Kind.APPEND_ENTRIES, append(0))),
            encode_frame(Kind.HEARTBEAT, 1, 100, b"\xc4\xff" + bytes(255) * 20),
        ):
            async with raw_peer(p, "control") as raw:
                await greet(raw, p)
                raw.send(frame)
                assert await raw.is_closed_without_answer()
        assert p.service.count("append_entries") == 0


@pytest.mark.claim("threat-T7")
async def test_a_connection_that_says_no_hello_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "HELLO_DEADLINE", 0.05)
    async with pair() as p, raw_peer(p, "data") as raw:
        assert await raw.is_closed_without_answer()
        monkeypatch.setattr(peers, "HELLO_DEADLINE", AMPLE)
        await p.net.append_entries(append(0), AMPLE)


@pytest.mark.claim("threat-T26")
async def test_a_peer_connection_from_a_browser_is_refused() -> None:
    async with pair() as p, aiohttp.ClientSession() as session:
        url = f"{p.target.server.url}/raft/v1/default/control"
        async with session.get(url, headers={"Raftkit-Frames": "1", "Origin": "http://evil.example"}) as answer:
            assert answer.status == 403
        async with session.get(url) as answer:
            assert answer.status == 426


async def test_frames_are_received_in_chunks_of_any_size() -> None:
    async with pair() as p, raw_peer(p, "control") as raw:
        await greet(raw, p)
        beat = encode_request(Kind.HEARTBEAT, BEAT)
        pieces = [encode_frame(Kind.HEARTBEAT, number, 1000, beat) for number in range(1, 6)]
        stream = b"".join(len(piece).to_bytes(4, "big") + piece for piece in pieces)
        for start in range(0, len(stream), 7):
            raw.writer.write(stream[start : start + 7])
            await asyncio.sleep(0)
        raw.writer.write(stream)
        assert [decode_frame(await raw.receive()).request_id for _ in range(10)] == [1, 2, 3, 4, 5] * 2


@pytest.mark.claim("threat-N9")
async def test_an_invalid_frame_length_closes_the_connection() -> None:
    async with pair() as p, raw_peer(p, "data") as raw:
        await greet(raw, p)
        raw.writer.write((MAX_FRAME_BYTES + 1).to_bytes(4, "big"))
        assert await raw.is_closed_without_answer()
        assert p.endpoint.refused_frames == 1


@pytest.mark.claim("threat-T6")
async def test_an_unauthenticated_caller_cannot_make_a_node_buffer_a_large_frame() -> None:
    """Until its hello is accepted, a data connection has the small frame limit of a control connection."""
    async with pair() as p, raw_peer(p, "data") as raw:
        raw.writer.write((peers.CONTROL_FRAME_BYTES + 1).to_bytes(4, "big"))
        assert await raw.is_closed_without_answer()
        assert p.endpoint.refused_frames == 1
        async with raw_peer(p, "data") as known:
            await greet(known, p)
            entries = encode_request(Kind.APPEND_ENTRIES, append(0, bytes(MIB)))
            known.send(encode_frame(Kind.APPEND_ENTRIES, 1, 1000, entries))
            assert decode_frame(await known.receive()).kind == Kind.ANSWER


@pytest.mark.claim("threat-T9")
async def test_an_unauthenticated_server_cannot_make_the_caller_buffer_a_large_frame() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(frames.SWITCHING)
        await reader.readexactly(4)
        writer.write((MIB).to_bytes(4, "big"))
        await reader.read()
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    factory = make_factory()
    try:
        net = factory.connect(
            "n2", Node(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"), RecordingService("n1")
        )
        with pytest.raises(Unreachable, match=f"a frame of {MIB} bytes"):
            await net.append_entries(append(0), AMPLE)
    finally:
        await factory.close()
        server.close()


@pytest.mark.slow
@pytest.mark.claim("threat-T7")
async def test_a_frame_that_stays_incomplete_ends_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer that announces a frame and then sends a byte now and then would hold memory for ever."""
    monkeypatch.setattr(frames, "FRAME_DEADLINE", 0.1)
    async with pair() as p, raw_peer(p, "data") as raw:
        await greet(raw, p)
        raw.writer.write((MAX_FRAME_BYTES).to_bytes(4, "big"))

        async def dribble() -> None:
            while True:
                raw.writer.write(b"x")
                await asyncio.sleep(0.02)

        dribbling = asyncio.create_task(dribble())
        assert await raw.is_closed_without_answer()
        dribbling.cancel()
        assert p.endpoint.refused_frames == 1


@pytest.mark.slow
async def test_the_frame_deadline_applies_to_each_frame_separately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frames, "FRAME_DEADLINE", 0.4)
    async with pair() as p, raw_peer(p, "control") as raw:
        await greet(raw, p)
        rest = b""
        for number in range(1, 11):  # some frame is always incomplete, but no frame stays incomplete for long
            frame = encode_frame(Kind.HEARTBEAT, number, 1000, encode_request(Kind.HEARTBEAT, BEAT))
            data = len(frame).to_bytes(4, "big") + frame
            raw.writer.write(rest + data[:9])
            rest = data[9:]
            await asyncio.sleep(0.06)
        raw.writer.write(rest)
        assert [decode_frame(await raw.receive()).request_id for _ in range(10)] == list(range(1, 11))


@pytest.mark.claim("threat-T7")
async def test_connections_without_a_hello_are_evicted_for_one_with_a_hello(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "PEER_CONNECTIONS_MAX", 3)
    async with pair() as p, raw_peer(p, "control") as known:
        await greet(known, p)
        async with raw_peer(p, "control") as first, raw_peer(p, "control"), raw_peer(p, "control") as last:
            assert await first.is_closed_without_answer()
            await greet(last, p)
            await greet(known, p)


@pytest.mark.claim("threat-T7")
@pytest.mark.parametrize("lane", ["control", "data"])
async def test_the_oldest_connections_of_one_peer_are_evicted_for_its_newest(lane: str) -> None:
    """A node uses one connection of each kind. A peer that opens many keeps only a few."""
    async with pair() as p, AsyncExitStack() as stack:
        await p.net.heartbeat(BEAT, AMPLE)
        await p.net.append_entries(append(0), AMPLE)
        opened = []
        for _ in range(3 * peers.CONNECTIONS_PER_PEER_MAX):
            opened.append(await stack.enter_async_context(raw_peer(p, lane)))
            await greet(opened[-1], p)
        for raw in opened[: -peers.CONNECTIONS_PER_PEER_MAX]:
            assert await raw.is_closed_without_answer()
        for raw in opened[-peers.CONNECTIONS_PER_PEER_MAX :]:
            await greet(raw, p)
        other = RecordingService("n3")
        another = p.source.connect("n2", p.target.advertised(), other)
        await another.heartbeat(BEAT, AMPLE)
        await greet(opened[-1], p)
        await p.net.heartbeat(BEAT, AMPLE)  # the real node reconnects if its connection was among those closed
        await p.net.append_entries(append(1), AMPLE)


@pytest.mark.slow
@pytest.mark.claim("threat-T6")
async def test_unread_bytes_count_as_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    """Timed-out calls stay in the connection's send buffer. If they were not counted, it would grow without bound."""
    monkeypatch.setattr(calls, "CALL_BYTES_MAX", 24 * MIB)
    async with pair() as p:
        await p.net.append_entries(append(0), AMPLE)
        link = p.data._connection.link  # type: ignore[union-attr]
        p.stop_reading()  # the peer reads nothing from now on
        big = append(0, bytes(15 * MIB))
        calling = p.net.append_entries(big, 0.05)
        # Pretend that the peer responds to later calls, so that the connection is not dropped as silent.
        p.data._connection.heard_at = asyncio.get_running_loop().time() + 60  # type: ignore[union-attr]
        p.data._connection.answered_id = 1000  # type: ignore[union-attr]
        with pytest.raises(RPCTimeout):
            await calling
        with pytest.raises(PeerBusy):
            await p.net.append_entries(big, 0.05)
        assert link is p.data._connection.link  # type: ignore[union-attr]


async def serve_raw(answer: bytes) -> asyncio.Server:
    """A rogue server that answers every request with the same bytes."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        await writer.drain()
        writer.close()

    return await asyncio.start_server(handle, "127.0.0.1", 0)


@pytest.mark.claim("threat-T9")
@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 302 Found\r\nLocation: /latest\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
        b"SSH-2.0-OpenSSH_9.9\r\n\r\n",
        b"HTTP/1.1 101 Switching\r\nUpgrade: tcp\r\nConnection: upgrade\r\n\r\n",
    ],
    ids=["redirect", "no upgrade", "not http", "other frames"],
)
async def test_a_server_that_sends_invalid_responses_counts_as_unreachable(answer: bytes) -> None:
    rogue = await serve_raw(answer)
    try:
        async with pair() as p:
            net = p.source.connect("n2", Node(f"http://127.0.0.1:{rogue.sockets[0].getsockname()[1]}"), p.caller)
            with pytest.raises(Unreachable):
                await net.heartbeat(BEAT, AMPLE)
    finally:
        rogue.close()
