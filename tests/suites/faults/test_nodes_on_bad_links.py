"""Real nodes behind proxies that delay, block in one direction, break, repeat or garble their traffic."""

import asyncio
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftkit_core.testing.ports import free_ports
from suites.faults.nemeses import LinkNemesis, garbles, on, one_way, partitions, proxied, repeats, slow
from suites.faults.tcp_proxy import Frames, Links, Proxy
from suites.faults.trials import said, trial
from suites.faults.users import CLASS

pytestmark = [
    pytest.mark.faults,
    pytest.mark.timeout(300),
    pytest.mark.skipif(sys.platform != "linux", reason="finding out who dialled needs Linux's /proc"),
]


@pytest.mark.parametrize(
    ("nemesis", "seed"),
    [
        pytest.param(slow, 31, id="slow"),
        pytest.param(one_way, 32, id="one way"),
        pytest.param(partitions, 33, id="partitions"),
        pytest.param(repeats, 34, id="repeats"),
        pytest.param(garbles, 35, id="garbage"),
    ],
)
async def test_bad_links_cause_no_lost_write_and_no_stale_read(nemesis: LinkNemesis, seed: int, tmp_path: Path) -> None:
    async with proxied(tmp_path, machine=CLASS) as (cluster, links):
        result = await trial(cluster, on(links, nemesis), seed=seed, keep=tmp_path)
    print(said(result))
    assert result.acknowledged > 20


def test_the_proxy_finds_whole_frames() -> None:
    head = b"GET /x HTTP/1.1\r\nUpgrade: tcp\r\nRaftkit-Frames: 1\r\n\r\n"
    small, large = b"\0\0\0\x03abc", b"\0\0\x01\x2c" + b"x" * 300
    stream = head + small + large
    for size in (1, 7, len(stream)):
        frames = Frames()
        pieces = [piece for at in range(0, len(stream), size) for piece in frames.feed(stream[at : at + size])]
        assert pieces == [(head, False), (small, True), (large, True)]
    plain = Frames()
    assert plain.feed(b"PUT /x HTTP/1.1\r\n\r\nbody") == [(b"PUT /x HTTP/1.1\r\n\r\nbody", False)]
    assert plain.feed(b"more") == [(b"more", False)]


@pytest.mark.parametrize("steps", range(12))
async def test_the_proxy_may_close_while_a_connection_ends(steps):
    accepted = asyncio.Queue()
    front, back = free_ports(2)
    async with await asyncio.start_server(lambda *streams: accepted.put_nowait(streams), "127.0.0.1", back):
        proxy = Proxy(Links(lambda _: None), "n1", back)
        await proxy.start(front)
        _, caller = await asyncio.open_connection("127.0.0.1", front)
        caller.write(b"hello\r\n\r\n")
        reader, writer = await accepted.get()
        await reader.readuntil(b"\r\n\r\n")
        caller.close()
        for _ in range(steps):
            await asyncio.sleep(0)
        await proxy.close()
        try:
            assert await asyncio.wait_for(reader.read(), 10) == b""
        finally:
            writer.close()


@pytest.mark.parametrize("iterations", range(6))
async def test_the_proxy_closes_a_connection_that_it_is_just_accepting(iterations):
    port, target_port = free_ports(2)
    proxy = Proxy(Links(lambda port: None), "n1", target_port)
    await proxy.start(port)
    with socket.create_connection(("127.0.0.1", port), timeout=2) as caller:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await proxy.close()
        with suppress(ConnectionResetError):
            assert await asyncio.to_thread(caller.recv, 1) == b""
