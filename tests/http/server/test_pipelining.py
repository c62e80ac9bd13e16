"""Requests that a client sends without waiting for the responses."""

import asyncio

import pytest
from aiohttp import web
from echo_server import AMPLE, listening
from peer_pairs import until

from raftkit_http.protocol.settings import Address
from raftkit_http.server.app import HttpServer

pytestmark = pytest.mark.real_io

WRITE = b"POST /write HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n"


async def test_other_work_runs_between_pipelined_requests() -> None:
    def count_iteration() -> None:
        iterations.append(asyncio.get_running_loop().call_soon(count_iteration))

    iterations = []
    head = b"POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n"
    async with listening() as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write((head + b"\r\n") * 199 + head + b"Connection: close\r\n\r\n")
        count_iteration()
        responses = await asyncio.wait_for(reader.read(), AMPLE)
        iterations[-1].cancel()
        writer.close()
    assert responses.count(b"HTTP/1.1 ") == 200
    assert len(iterations) >= 199


async def stop_during_writes(iterations):
    """Stop a server this many iterations after the first of 20 writes, and return how many ran and the responses."""

    async def write(request):
        handled.append(request)
        await asyncio.sleep(0)
        return web.Response()

    handled = []
    server = HttpServer(Address("127.0.0.1", 0))
    server.add_routes([web.post("/write", write)])
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(WRITE * 20)
    await until(lambda: handled)
    for _ in range(iterations):
        await asyncio.sleep(0)
    await server.close()
    responses = await asyncio.wait_for(reader.read(), AMPLE)
    writer.close()
    return len(handled), responses


@pytest.mark.slow
async def test_a_pipelined_request_that_a_stop_has_refused_does_not_run(caplog) -> None:
    stops = [await stop_during_writes(iterations) for iterations in range(4)]
    refused = [(ran, responses) for ran, responses in stops if b"not_applied" in responses]
    assert refused, "no stop came between two requests"
    assert [ran for ran, _ in refused] == [responses.count(b"HTTP/1.1 200") for _, responses in refused]
    assert not caplog.records
