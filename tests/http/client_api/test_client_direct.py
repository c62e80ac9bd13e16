"""Clients on the direct connection, and ``SyncClient`` on a socket in its caller's thread."""

import asyncio
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trustme
from library_nodes import cluster, connection_of, proxy
from started_tasks import started_tasks

from raftkit_core import Node, open_raft
from raftkit_core.admin.tokens import new_token
from raftkit_core.errors import AccessDenied, ConfigError, OutcomeUnknown, PreconditionFailed
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.kv import Put
from raftkit_core.types.security import Security
from raftkit_core.util.loop_thread import LoopThread
from raftkit_http import Client, SyncClient
from raftkit_http.client import pipeline, thread_sockets
from raftkit_http.client.credentials import Credentials
from raftkit_http.client.known_cluster import KnownCluster
from raftkit_http.client.links import DirectLink, WebSocketLink
from raftkit_http.routes import websocket
from raftkit_http.routes.frame_server import FrameServer

pytestmark = [pytest.mark.slow, pytest.mark.real_io]


@pytest.fixture
def hops(monkeypatch):
    """Has an item for each call that a blocking client has passed to its event loop."""
    seen, run = [], LoopThread.run
    monkeypatch.setattr(LoopThread, "run", lambda *arguments: seen.append(1) or run(*arguments))
    return seen


def sockets_of(client):
    return [each._socket for each in client._connection.caller._sockets._all if each._socket is not None]


def warm_up(client):
    for _ in range(100):
        client.kv_get("k", consistency="stale")
        if sockets_of(client):
            return
    raise AssertionError("it opens no socket in the caller's thread")


@asynccontextmanager
async def warm_client(*urls, **options):
    client = SyncClient(urls, **{"discover": False, "timeout": 30, **options})
    try:
        await asyncio.to_thread(warm_up, client)
        yield client
    finally:
        await asyncio.to_thread(client.close)


@contextmanager
def nodes_in_a_thread(api_node):
    """Gives a node and the thread of its loop. The test keeps the main thread."""
    thread = LoopThread("node", lambda: thread.stop())
    try:
        with thread.entered(api_node) as node:
            yield node, thread
    finally:
        thread.stop()


@pytest.mark.parametrize("link", [DirectLink, WebSocketLink])
async def test_an_older_node_gets_a_websocket(tmp_path, monkeypatch, link):
    if link is WebSocketLink:
        monkeypatch.setattr(websocket, "is_direct", lambda request: False)
    async with cluster(tmp_path, machine="kv") as nodes, Client([nodes.urls["n1"]]) as client:
        async with client.open_session() as session, client.lock("report"):
            await asyncio.gather(*(writer.kv_put("k", b"v") for writer in [client, session] * 50))
            assert (await client.kv_get("k")).value == b"v"
        assert [type(each._connection._link) for each in client._data()._pipelines.values()] == [link, link]

        def blocking_calls():
            with SyncClient([nodes.urls["n1"]], discover=False) as blocking:
                assert len({blocking.kv_put("k", b"v").revision for _ in range(5)}) == 5
                return len(sockets_of(blocking))

        assert await asyncio.to_thread(blocking_calls) == (link is DirectLink)


def test_a_request_has_no_task_and_no_timer(api_node, monkeypatch):
    async def count(url):
        loop, made = asyncio.get_running_loop(), []
        async with Client([url], discover=False) as client:
            await client.kv_put("k", b"v")
            call_at = loop.call_at
            monkeypatch.setattr(loop, "call_at", lambda *args, **named: made.append(1) or call_at(*args, **named))
            began = loop.time()
            with started_tasks() as tasks:
                for _ in range(100):
                    await client.kv_put("k", b"v")
                    await client.kv_get("k")
            return len(tasks) + len(made) - 2 * (loop.time() - began) / pipeline.PIPELINE_TICK_SECONDS

    with nodes_in_a_thread(api_node) as (node, _):
        assert asyncio.run(count(node.url)) < 20


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_call_does_not_wait_long_for_a_node_that_has_vanished(api_node, monkeypatch, is_blocking):
    for module in pipeline, thread_sockets:
        monkeypatch.setattr(module, "PROBE_AFTER_SECONDS", 0.05)
    async with api_node() as node, proxy(node.url) as front:
        opening = warm_client(front.url, timeout=600) if is_blocking else Client([front.url], timeout=600)
        async with opening as client:
            put = (lambda *pair: asyncio.to_thread(client.kv_put, *pair)) if is_blocking else client.kv_put
            if not is_blocking:
                await client.kv_get("k")
            front.frozen.clear()
            with pytest.raises(OutcomeUnknown, match="no answer in time"):
                await asyncio.wait_for(put("k", b"v"), 60)
            front.frozen.set()


@pytest.mark.thorough
async def test_tls_and_a_token_go_through_both_kinds_of_socket(tmp_path, hops):
    authority, url = trustme.CA(), f"https://127.0.0.1:{free_ports(1)[0]}"
    issued = authority.issue_cert("127.0.0.1", "n1", common_name="n1")
    files = {name: tmp_path / name for name in ("ca", "cert", "key", "tokens")}
    for name, pem in ("ca", authority.cert_pem), ("cert", issued.cert_chain_pems[0]), ("key", issued.private_key_pem):
        pem.write_to_path(files[name])
    files["key"].chmod(0o600)
    writer, reader = new_token(files["tokens"], "app", "write"), new_token(files["tokens"], "guest", "read")
    members, large = {"n1": Node(url)}, os.urandom(200_000)
    async with (
        open_raft("n1", storage="memory:", network=url, security=Security(**files), initial_cluster=members),
        Client([url], ca=files["ca"], token=writer, timeout=30) as client,
        warm_client(url, ca=files["ca"], token=writer) as blocking,
        warm_client(url, ca=files["ca"], token=reader) as guest,
    ):
        await client.kv_put("k", b"v")
        assert type(connection_of(client)._link) is DirectLink
        hops.clear()
        await asyncio.to_thread(blocking.kv_put, "k", large)
        assert (await asyncio.to_thread(guest.kv_get, "k")).value == large
        assert len(hops) <= 1, "after it has looked up the leader, a client makes one call on its loop"
        with pytest.raises(AccessDenied):
            await asyncio.to_thread(guest.kv_put, "k", b"v")
        stranger = thread_sockets.ThreadSockets({}, Credentials(), KnownCluster())
        address = connection_of(client).address
        refusal = await asyncio.to_thread(stranger.ask, url, "reads", "stale", "k", 30, lambda _: address)
        assert "CERTIFICATE_VERIFY_FAILED" in str(refusal)


async def test_threads_share_a_few_sockets_and_get_their_own_answers(api_node, hops):
    async with api_node() as node, warm_client(node.url) as client:

        def work(number):
            client.kv_put(f"k{number}", b"%d" % number)
            return int(client.kv_get(f"k{number}").value)

        hops.clear()
        assert await asyncio.to_thread(work, 7) == 7
        assert not hops
        with ThreadPoolExecutor(12) as pool:
            assert await asyncio.to_thread(list, pool.map(work, range(120))) == list(range(120))
        assert len(node.written) == 121
        with pytest.raises(PreconditionFailed):
            await asyncio.to_thread(client.kv_put, "k7", b"", if_revision=0)
        opened = sockets_of(client)
    assert {each.fileno() for each in opened} == {-1}


async def test_a_blocking_write_is_repeated_only_if_it_had_no_effect(api_node):
    async with api_node() as first, api_node() as second, proxy(second.url) as front:
        async with warm_client(first.url, front.url) as client:
            first.api.requests.count += first.api.limits.max_requests  # it is overloaded
            await asyncio.to_thread(client.kv_put, "refused", b"v")
            for _ in range(3):
                await asyncio.to_thread(client.kv_get, "k")
            first.api.requests.count -= first.api.limits.max_requests
            front.swallow_answers = True
            with pytest.raises(OutcomeUnknown):
                await asyncio.to_thread(client.kv_put, "lost", b"v")
        assert (first.written, second.written) == ([], [Put("refused", b"v"), Put("lost", b"v")])


@pytest.mark.parametrize("is_crossing", [False, True])
async def test_a_blocking_write_goes_to_the_next_node_if_one_stops(api_node, monkeypatch, is_crossing):
    async with api_node() as first, api_node() as second, warm_client(first.url, second.url) as client:
        if is_crossing:
            arrived = asyncio.Event()
            monkeypatch.setattr(FrameServer, "_take", lambda *_: arrived.set())
            writing = asyncio.create_task(asyncio.to_thread(client.kv_put, "k", b"v"))
            await arrived.wait()
            monkeypatch.undo()
        await first.server.close()
        await (writing if is_crossing else asyncio.to_thread(client.kv_put, "k", b"v"))
        assert (first.written, second.written) == ([], [Put("k", b"v")])


async def test_closing_ends_a_call_in_another_thread(api_node):
    async with api_node() as node, warm_client(node.url, timeout=600) as client:
        node.log.hold = asyncio.Event()
        writing = asyncio.create_task(asyncio.to_thread(client.kv_put, "k", b"v"))
        await node.log.arrived.wait()
        [used] = sockets_of(client)
        await asyncio.to_thread(client.close)
        with pytest.raises(OutcomeUnknown, match="the connection broke"):
            await writing
        assert used.fileno() == -1
        with pytest.raises(ConfigError):
            client.kv_put("k", b"v")
        node.log.hold.set()


@pytest.mark.skipif(not hasattr(signal, "pthread_kill"), reason="needs signals")
@pytest.mark.parametrize("interruption", [KeyboardInterrupt, TimeoutError])
def test_the_answer_to_an_interrupted_call_does_not_reach_the_next(api_node, interruption):
    def interrupt(*_):
        raise interruption("from the handler")

    async def signal_on_arrival():
        arrived, hold = node.hold_reads()

        async def wait():
            await arrived.wait()
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

        return asyncio.create_task(wait()), hold

    served = nodes_in_a_thread(partial(api_node, machine="plugin-kv"))
    with served as (node, thread), SyncClient([node.url], discover=False, timeout=30) as client:
        for key in "ab":
            client.kv_put(key, key.encode())
        warm_up(client)
        former = signal.signal(signal.SIGUSR1, interrupt)
        try:
            _signalling, hold = thread.run(signal_on_arrival())
            with pytest.raises(interruption, match="from the handler"):
                client.kv_get("a")
        finally:
            signal.signal(signal.SIGUSR1, former)
        thread.call_soon(hold.set)
        assert client.kv_get("b").value == b"b"


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_forked_child_closes_its_copy_of_the_socket(api_node):
    async with api_node() as node, warm_client(node.url) as client:
        [used] = sockets_of(client)
        if (child := os.fork()) == 0:
            os._exit(used.fileno() + 1)
        assert (await asyncio.to_thread(os.waitpid, child, 0))[1] == 0
        await asyncio.to_thread(client.kv_put, "k", b"v")
        assert sockets_of(client) == [used]


async def test_an_idle_socket_is_closed_and_greenlets_use_none(api_node, monkeypatch):
    async with api_node() as node, warm_client(node.url) as client:
        monkeypatch.setattr(thread_sockets, "PIPELINE_IDLE_SECONDS", 0.0)
        client._connection.caller._sockets.close_idle()
        monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched="socket".__eq__))
        await asyncio.to_thread(client.kv_put, "k", b"v")
        assert not sockets_of(client)
