"""A response reaches only its caller, also in a server that forks in C, without Python's hooks."""

import asyncio
import os
import subprocess
import sys

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftkit_core.errors import ConfigError
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client, SyncClient
from raftkit_http.client import thread_sockets
from raftkit_http.client.exchange import Lost, Outgoing, exchange, make_session, request_id
from raftkit_http.client.request_frames import encode_frame

pytestmark = pytest.mark.real_io

PROGRAM = """
import ctypes, faulthandler, gc, os, signal, sys, threading
from concurrent.futures import ThreadPoolExecutor
from raftkit_core import Node, open_raft
from raftkit_core.errors import RaftError
from raftkit_http import SyncClient

sys.setswitchinterval(1000)
url = sys.argv[1]
options = dict(storage="segments:log", network=url, initial_cluster={"n1": Node(url)})

def refusal(call):
    try:
        call()
    except RaftError as error:
        return error.message

def read_own_keys():
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda n: int(client.kv_get(f"k{n}").value), range(12))) == list(range(12))

def use_the_loop():
    assert len(client.kv_list("k")) == 12

def use_the_session():
    assert "forked" in refusal(lambda: session.kv_put("k0", b"child"))

def use_the_lock():
    assert not held.is_valid

def use_the_node():
    assert "forked" in refusal(lambda: raft.kv_put("k0", b"child"))

def stop_the_node():
    raft.shutdown()

def close_the_client():
    client.close()

def drop_a_client():
    global spare
    del spare
    gc.collect()

def make_a_client():
    with SyncClient([url], timeout=30) as own, own.lock("own") as mine:
        client.kv_get("k0")
        assert mine.is_valid

def only_exit():
    pass

def fork():
    # No thread may wait for the interpreter lock meanwhile, or Python itself would hang in the child.
    parked, gate = threading.Semaphore(0), threading.Event()
    for thread in client._connection.thread, spare._connection.thread, raft._thread:
        thread.call_soon(lambda: (parked.release(), gate.wait()))
        parked.acquire()
    gate.wait(0.05)  # the threads of the storage finish
    if child := ctypes.PyDLL(None).fork():
        gate.set()
    else:
        # Python's queues of waiting threads lie on the stacks of the parent's threads, which new threads overwrite.
        # This empties them, and runs no hook of a fork.
        ctypes.pythonapi._PyParkingLot_AfterFork()
    return child

def sockets():
    found = [each._socket for one in (client, spare) for each in one._connection.caller._sockets._all]
    return [each for each in found if each is not None]

raft = open_raft("n1", **options).__enter__()
client, spare = (SyncClient([url], timeout=30, discover=False, lock_ttl=600) for _ in range(2))
session, held = client.open_session(600), client.elect("job").acquire()
for first in (
    read_own_keys, use_the_loop, use_the_session, use_the_lock, use_the_node,
    stop_the_node, close_the_client, drop_a_client, make_a_client, only_exit,
):
    for n in range(12):
        client.kv_put(f"k{n}", b"%d" % n)
        spare.kv_get("k0")
    before = sockets()
    if (child := fork()) == 0:
        faulthandler.register(signal.SIGALRM, chain=True)
        signal.alarm(20)
        first()
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0, first
    assert client.kv_get("k0").value == spare.kv_get("k0").value == b"0", first
    assert before and sockets() == before, first
    session.kv_put("parent", b"v")
    assert held.is_valid and raft.elected("job"), first
print(refusal(open_raft("n1", **options).__enter__))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="forks through libc")
@pytest.mark.thorough
def test_whatever_a_child_of_a_fork_in_c_does_first_it_leaves_its_parent_alone(tmp_path):
    command = [sys.executable, "-c", PROGRAM, f"http://127.0.0.1:{free_ports(1)[0]}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert "process" in done.stdout, "the store is still locked"


async def test_an_async_client_refuses_calls_in_another_process(api_node, monkeypatch):
    async with api_node() as node, Client([node.url], discover=False) as client:
        await client.kv_put("k", b"parent")
        with monkeypatch.context() as patch:
            patch.setattr(client, "_process", os.getpid() + 1)
            for call in client.kv_put("k", b"child"), client.kv_get("k"), client.status():
                with pytest.raises(ConfigError, match="forked"):
                    await call


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_parent_and_its_child_never_use_the_same_request_id():
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        os.write(writing, b"%d" % request_id())
        os._exit(0)
    os.waitpid(child, 0)
    os.close(writing)
    with open(reading) as pipe:
        assert len({int(pipe.read()), request_id(), request_id()}) == 3


@pytest.mark.slow
async def test_a_blocking_socket_refuses_the_response_to_another_frame(api_node, monkeypatch):
    def read_after_a_mix_up(url):
        with SyncClient([url], discover=False, timeout=30) as client:
            for key in "ab" * 6:
                client.kv_put(key, key.encode())
            foreign = [encode_frame(1, "reads", "stale", ["b"], 30)]
            monkeypatch.setattr(thread_sockets, "encode_frame", lambda *_: foreign.pop())
            return client.kv_get("a").value, foreign

    async with api_node() as node:
        assert await asyncio.to_thread(read_after_a_mix_up, node.url) == (b"a", [])


async def test_the_http_response_to_another_request_is_refused(api_node):
    cached, status = [], Outgoing(method="GET", path="/v1/status")

    async def repeat_the_first_response(request):
        if not cached:
            async with node.http.get(node.url + request.path, headers=request.headers) as response:
                cached.append({"body": await response.read(), "headers": response.headers})
        return web.Response(**cached[0])

    async with api_node() as node, RawTestServer(repeat_the_first_response) as proxy, make_session(None) as session:
        url = f"http://127.0.0.1:{proxy.port}"
        assert (await exchange(session, url, status, dict, 30)).data
        with pytest.raises(Lost, match="another request"):
            await exchange(session, url, status, dict, 30)
