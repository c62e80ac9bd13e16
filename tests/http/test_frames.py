"""Frame connections deliver whole frames and use bounded buffers."""

import asyncio
import random
import socket
from collections.abc import Callable
from typing import Any

import pytest

from raftkit_core.network.wire import FrameError
from raftkit_http.protocol.frames import (
    GATHERED_BYTES_MAX,
    LENGTH_BYTES,
    READ_BYTES_MAX,
    READ_BYTES_MIN,
    FrameProtocol,
    abort,
)

KIB = 1024
MIB = 1024 * KIB


class Wire(asyncio.Transport):
    """A fake transport that is not connected to a socket."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[bytes] = []

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def write(self, data: Any) -> None:
        self.written.append(bytes(data))

    def abort(self) -> None:
        return

    def close(self) -> None:
        self.written.append(b"closed")

    def is_reading(self) -> bool:
        return True


class End:
    """The receiving end of a connection. It copies each frame, because a frame is valid only during the callback."""

    def __init__(
        self, max_frame_bytes: int = 64 * MIB, received: Callable[[list[memoryview]], None] | None = None
    ) -> None:
        self.frames: list[bytes] = []
        self.errors: list[FrameError] = []
        self.largest = 0
        self.transport = Wire()
        self.protocol = FrameProtocol(
            self.transport,
            asyncio.Protocol(),
            max_frame_bytes=max_frame_bytes,
            received=received or (lambda frames: self.frames.extend(map(bytes, frames))),
            broken=self._broken,
            lost=lambda error: None,
        )

    def _broken(self, error: FrameError) -> None:
        self.errors.append(error)
        self.protocol.abort()

    def feed(self, data: bytes) -> None:
        """Feed data as an event loop does: in chunks that fit the protocol's buffer, which must always have free
        space."""
        while data:
            room = self.protocol.get_buffer(-1)
            assert len(room), "an event loop takes no room for an error"
            part = data[: len(room)]
            room[: len(part)] = part
            data = data[len(part) :]
            self.protocol.buffer_updated(len(part))
            self.largest = max(self.largest, self.kept)

    @property
    def kept(self) -> int:
        return len(self.protocol._store)

    def close(self) -> None:
        self.protocol.connection_lost(None)


def framed(frame: bytes) -> bytes:
    return len(frame).to_bytes(LENGTH_BYTES, "big") + frame


@pytest.mark.parametrize("seed", range(20))
async def test_frames_of_every_size_are_received_from_chunks_of_any_size(seed: int) -> None:
    rng = random.Random(seed)
    longest = rng.choice([10, 5000, 70 * KIB, 700 * KIB])
    sent = [rng.randbytes(rng.randrange(longest)) for _ in range(40 if longest < MIB // 2 else 8)]
    stream = b"".join(map(framed, sent))
    end = End()
    piece = rng.choice([1 + longest // 50, longest, 4 * longest])
    while stream:
        size = rng.randrange(1, piece + 1)
        end.feed(stream[:size])
        stream = stream[size:]
    assert end.frames == sent
    assert end.largest <= max(READ_BYTES_MAX, 2 * (longest + LENGTH_BYTES))
    end.close()


async def test_the_receive_buffer_grows_with_received_bytes_not_with_the_announced_length() -> None:
    end = End()
    end.feed((60 * MIB).to_bytes(LENGTH_BYTES, "big") + bytes(100))
    assert end.kept == READ_BYTES_MIN
    end.feed(bytes(3 * MIB))
    assert 3 * MIB <= end.kept <= 6 * MIB
    end.close()


async def test_the_buffer_shrinks_after_a_large_frame() -> None:
    end = End()
    end.feed(framed(bytes(5 * MIB)))
    assert [len(frame) for frame in end.frames] == [5 * MIB]
    assert end.kept <= READ_BYTES_MAX
    end.feed(framed(b"next"))
    assert end.frames[-1] == b"next"
    end.close()


async def test_small_frames_need_a_small_buffer() -> None:
    end = End(max_frame_bytes=4096)
    for _ in range(200):
        end.feed(framed(bytes(100)))
    assert end.kept == READ_BYTES_MIN
    end.feed((4097).to_bytes(LENGTH_BYTES, "big"))
    assert len(end.errors) == 1
    end.feed(bytes(3 * READ_BYTES_MAX))  # an event loop may still deliver bytes that it had read before the abort
    assert len(end.frames) == 200
    end.close()


async def test_a_refused_frame_among_many_ends_the_connection_with_buffer_space_left() -> None:
    def refuse(frames: list[memoryview]) -> None:
        raise FrameError("not that")

    end = End(received=refuse)
    end.feed(b"".join(framed(bytes(1000)) for _ in range(16)) + bytes(READ_BYTES_MIN))
    assert len(end.errors) == 1
    end.close()


async def test_a_frame_and_its_length_prefix_are_one_write() -> None:
    end = End()
    for size in (0, 1, 4096, MIB):
        end.protocol.send(bytes(size))
    assert end.transport.written == [framed(bytes(size)) for size in (0, 1, 4096, MIB)]
    end.protocol.send(b"head", b"body")
    assert end.transport.written[-1] == framed(b"headbody")
    end.close()


async def test_responses_to_frames_delivered_together_are_written_together_in_order() -> None:
    def answer(frames: list[memoryview]) -> None:
        for frame in frames:
            end.protocol.send(b"re: ", bytes(frame))
            assert not end.transport.written

    end = End(received=answer)
    sent = [b"%d" % number for number in range(50)]
    end.feed(b"".join(map(framed, sent)))
    assert end.transport.written == [b"".join(framed(b"re: " + frame) for frame in sent)]
    end.protocol.send(b"later")
    assert end.transport.written[1:] == [framed(b"later")]
    end.close()


async def test_the_response_to_a_single_frame_is_written_at_once() -> None:
    def answer(frames: list[memoryview]) -> None:
        end.protocol.send(b"yes")
        assert end.transport.written == [framed(b"yes")]

    end = End(received=answer)
    end.feed(framed(b"question"))
    assert end.transport.written == [framed(b"yes")]
    end.close()


async def test_the_send_buffer_stays_small() -> None:
    def answer(frames: list[memoryview]) -> None:
        for _ in range(10):
            end.protocol.send(bytes(GATHERED_BYTES_MAX // 3))

    end = End(received=answer)
    end.feed(framed(b"one") + framed(b"two"))
    assert b"".join(end.transport.written) == framed(bytes(GATHERED_BYTES_MAX // 3)) * 10
    assert max(map(len, end.transport.written)) < 2 * GATHERED_BYTES_MAX
    end.close()


async def test_closing_during_delivery_flushes_the_responses_first() -> None:
    def refuse(frames: list[memoryview]) -> None:
        end.protocol.send(b"no")
        end.protocol.close()
        end.protocol.send(b"never")

    end = End(received=refuse)
    end.feed(framed(b"hello") + framed(b"more"))
    assert end.transport.written == [framed(b"no"), b"closed"]
    end.close()


async def test_a_valid_frame_gets_its_response_even_if_garbage_follows() -> None:
    def answer(frames: list[memoryview]) -> None:
        end.protocol.send(b"good")
        raise FrameError("the second is none")

    end = End(received=answer)
    end.feed(framed(b"1") + framed(b"2"))
    assert end.transport.written == [framed(b"good")]
    assert len(end.errors) == 1
    end.close()


@pytest.mark.real_io
@pytest.mark.skipif(
    not hasattr(socket, "TCP_CONGESTION"), reason="not applicable: this system lets nobody choose how TCP paces itself"
)
@pytest.mark.parametrize("source", ["127.0.0.1", "127.0.0.2"])
async def test_pacing_is_switched_off_on_loopback_only(source: str) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname(), source_address=(source, 0)) as caller,
    ):
        served, _ = listening.accept()
        before = caller.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")
        transport, former = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=caller)
        FrameProtocol(
            transport,
            former,
            max_frame_bytes=KIB,
            received=lambda frames: None,
            broken=lambda error: None,
            lost=lambda error: None,
        )
        after = caller.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")
        assert after == (b"reno" if source == "127.0.0.1" else before)
        transport.abort()
        served.close()
        await asyncio.sleep(0)


def test_a_tls_connection_that_was_closed_twice_can_be_aborted() -> None:
    class Closed(Wire):
        """A TLS transport as asyncio leaves it after two closes. As in Python 3.11.2, ``abort`` then fails."""

        _ssl_protocol: Any = None

        def abort(self) -> None:
            self._ssl_protocol._abort()

    abort(Closed())
