"""A client among slow name servers, error pages of proxies, other event loops, and nodes that stop."""

import asyncio
import socket
import threading
from contextlib import aclosing

import aiohttp
import pytest
from aiohttp import web
from library_nodes import cluster

from raftkit_core.errors import ConfigError, Stopped, Unreachable
from raftkit_http import Client, SyncClient
from raftkit_http.protocol.settings import Address
from raftkit_http.server.app import HttpServer
from raftkit_http.server.connection import CONNECTION

pytestmark = pytest.mark.real_io


def test_neither_a_call_nor_the_end_of_its_loop_waits_for_the_name_server(monkeypatch):
    may_answer, has_answered = threading.Event(), threading.Event()

    def resolve(*arguments, **options):
        may_answer.wait(10)
        has_answered.set()
        raise socket.gaierror

    async def command():
        async with Client(["http://localhost:1"], timeout=0.05) as client:
            await client.kv_get("a")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with pytest.raises(Unreachable):
        asyncio.run(command())
    assert not has_answered.is_set()
    may_answer.set()


async def test_a_caller_s_thread_uses_the_address_that_works_and_resolves_no_name(api_node, monkeypatch):
    resolve, connect, resolving, connecting = socket.getaddrinfo, socket.socket.connect, [], []

    def two_addresses(host, *arguments, **options):
        resolving.append(threading.current_thread())
        return resolve("127.0.0.2", *arguments, **options) + resolve("127.0.0.1", *arguments, **options)

    def noting(sock, address):
        connecting.append((threading.current_thread(), address[0]))
        connect(sock, address)

    def work(port):
        with SyncClient([f"http://localhost:{port}"], discover=False, timeout=30) as client:
            for _ in range(4):
                client.kv_put("a", b"1")
        return threading.current_thread()

    async with api_node() as node:
        monkeypatch.setattr(socket, "getaddrinfo", two_addresses)
        monkeypatch.setattr(socket.socket, "connect", noting)
        caller = await asyncio.to_thread(work, node.server.port)
    assert caller not in resolving
    assert [host for thread, host in connecting if thread is caller] == ["127.0.0.1"]


@pytest.mark.slow
@pytest.mark.parametrize("status", [404, 429])
async def test_a_watch_goes_on_after_an_error_page(status):
    change = b'event: put\ndata: {"type": "put", "key": "a", "value": "1", "revision": 7, "previous_revision": 0}\n\n'
    responses = [web.Response(status=status, text="sorry"), web.Response(body=change, content_type="text/event-stream")]

    async def respond(request):
        return responses.pop(0)

    server = HttpServer(Address("127.0.0.1", 0))
    server.add_routes([web.get("/v1/watch", respond)])
    await server.start()
    try:
        async with Client([server.url], discover=False) as client, aclosing(client.watch()) as changes:
            assert (await anext(changes)).revision == 7
    finally:
        await server.close()


@pytest.mark.slow
async def test_calls_from_another_event_loop_are_refused_and_disturb_nothing(tmp_path):
    async with (
        cluster(tmp_path, machine="kv") as nodes,
        Client(list(nodes.urls.values()), timeout=30) as client,
        client.open_session() as session,
        client.lock("held") as held,
        aclosing(client.watch("", (await client.kv_put("a", b"1")).revision)) as changes,
    ):
        await anext(changes)
        lock = client.lock("other")

        async def elsewhere():
            for call in (
                lambda: client.kv_put("b", b"2"),
                lambda: session.kv_put("b", b"2"),
                lambda: anext(changes),
                lambda: anext(client.read_snapshot()),
                client.kv_list,
                session.close,
                lock.__aenter__,
            ):
                with pytest.raises(ConfigError, match="another event loop"):
                    await call()

        await asyncio.to_thread(asyncio.run, elsewhere())
        await session.kv_put("c", b"3")
        assert (await anext(changes)).key == "c"
        assert held.is_valid


@pytest.mark.slow
async def test_a_read_that_a_stop_cuts_off_has_no_unknown_outcome(api_node):
    async with api_node() as node, Client([node.url], timeout=0.3) as client:
        await node.raft.shutdown()
        with pytest.raises((Stopped, Unreachable)) as raised:
            await client.kv_list()
        assert raised.value.outcome == "not_applied"


async def test_a_stopping_node_refuses_an_upgrade(api_node):
    async with api_node() as node:
        await node.api.close()
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            await node.http.ws_connect(f"{node.url}/v1/ws")


@pytest.mark.slow
async def test_a_connection_in_the_backlog_of_a_stopping_node_is_told_that_nothing_happened(api_node):
    async with api_node() as node:
        with socket.create_connection(("127.0.0.1", node.server.port), timeout=10) as waiting:
            await node.server.close()
            response = waiting.recv(1000)
    assert response.startswith(b"HTTP/1.1 408 ")
    assert b'"outcome":"not_applied"' in response
    assert b'"code":14' in response


async def test_nothing_follows_a_response_that_announces_the_end_of_its_connection():
    async def refuse(request):
        asyncio.get_running_loop().call_soon(request[CONNECTION].dismiss, b"HTTP/1.1 408 goodbye")
        response = web.Response(status=503)
        response.force_close()
        return response

    server = HttpServer(Address("127.0.0.1", 0))
    server.add_routes([web.get("/", refuse)])
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n")
    received = await reader.read()
    writer.close()
    await server.close()
    assert received.startswith(b"HTTP/1.1 503 ")
    assert b"goodbye" not in received


@pytest.mark.slow
async def test_a_client_of_etcd_gets_no_error_in_raftkit_s_format_at_a_stop(api_node):
    async with api_node() as node:
        reader, writer = await asyncio.open_connection("127.0.0.1", node.server.port)
        writer.write(b"POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await reader.readline()
        await node.server.close()
        rest = await reader.read()
        writer.close()
    assert b"STOPPED" not in rest
