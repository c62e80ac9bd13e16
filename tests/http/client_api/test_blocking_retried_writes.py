"""With ``retry_writes``, a ``SyncClient`` makes first tries in its callers' threads. Each write takes effect once."""

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.errors import OutcomeUnknown, Overloaded
from raftkit_core.runtime.inbox import Inbox
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.keys import PutRecord
from raftkit_core.types.kv import Put
from raftkit_core.util.loop_thread import LoopThread
from raftkit_http import SyncClient
from raftkit_http.client.retried_writes import _OwnSession
from raftkit_http.client.thread_sockets import ThreadSocket
from raftkit_http.routes.frame_server import FrameServer

pytestmark = [pytest.mark.slow, pytest.mark.real_io]

PROGRAM = """
import sys
if sys.argv[1] == "gevent":
    from gevent import monkey; monkey.patch_all()
import os
from concurrent.futures import ThreadPoolExecutor
from raftkit_http import SyncClient

client = SyncClient(sys.argv[3:], ca=sys.argv[2], retry_writes=True, timeout=30)
def add():
    with ThreadPoolExecutor(3) as pool:
        os.write(1, b"".join(pool.map(lambda _: b"%d " % client.kv_increment("count"), range(30))))
add()
child = os.fork() if sys.argv[1] == "fork" else add()
add()
client.close()
assert not child or os.waitpid(child, 0)[1] == 0
"""


@pytest.fixture
def site(authority, monkeypatch):
    """Three nodes with TLS, and a client whose last write has not needed its event loop."""

    def add():
        results.append(client.kv_increment("count"))

    def leader():
        return nodes[client.status().leader]

    def start(name):
        options = {"storage": "memory:", "security": authority.node(name), "initial_cluster": members}
        return stack.enter_context(open_raft(name, network=members[name].peer, **options))

    urls = [f"https://127.0.0.1:{port}" for port in free_ports(3)]
    members, results, hops, run = {f"n{at}": Node(url) for at, url in enumerate(urls)}, [], [], LoopThread.run
    monkeypatch.setattr(LoopThread, "run", lambda *arguments: hops.append(1) or run(*arguments))
    with ExitStack() as stack:
        nodes = {name: start(name) for name in members}
        client = stack.enter_context(SyncClient(urls, ca=authority.ca_file, retry_writes=True, timeout=30))
        results.append(client.kv_increment("count"))
        end = time.monotonic() + 30
        while hops or len(results) < 30:
            assert time.monotonic() < end, "it makes no write in this thread"
            hops.clear()
            add()
        yield SimpleNamespace(urls=urls, client=client, add=add, results=results, hops=hops, leader=leader, nodes=nodes)


def check(site):
    assert sorted(site.results) == list(range(1, int(site.client.kv_get("count").value) + 1))


def test_every_write_without_records_can_do_without_the_event_loop(site):
    def needs_the_loop(write):
        site.hops.clear()
        write()
        return bool(site.hops)

    client = site.client
    for write in (
        lambda: client.kv_put("key", b"", ttl=60),
        lambda: client.kv_transaction([Put("key", b"")]),
        lambda: client.kv_if([], [PutRecord("key", b"")]),
        lambda: client.kv_delete_range("key"),
        lambda: client.lease_revoke(client.lease_grant(60)),
    ):
        assert not all(needs_the_loop(write) for _ in range(1000))  # it takes over after a slow write


def freeze(node, seconds):
    """Block the node's event loop. Blocking sockets cannot run in virtual time."""
    node._thread.call_soon(lambda: time.sleep(seconds))


@pytest.mark.parametrize("fault", ["slow", "frozen", "stopped", "overloaded", "lost"])
@pytest.mark.thorough
def test_threads_count_once_despite_a_fault(site, fault, monkeypatch):
    def refuse(_):
        if next(faults, None):
            raise Overloaded("it is busy")

    def lose(*arguments):
        response = answer(*arguments)
        if next(faults, None):
            raise ConnectionResetError
        return response

    faults, answer, leader = iter([True] * 3), ThreadSocket._answer, site.leader()
    if fault in ("slow", "frozen"):
        freeze(leader, 0.35 if fault == "slow" else 2.5)
    elif fault != "stopped":
        monkeypatch.setattr(
            *((ThreadSocket, "_answer", lose) if fault == "lost" else (Inbox, "check_capacity", refuse))
        )
    with ThreadPoolExecutor(6) as pool:
        calls = [pool.submit(site.add) for _ in range(120)]
        if fault == "stopped":
            leader.shutdown()
        for each in calls:
            each.result()
    check(site)
    assert fault not in ("lost", "overloaded") or len(list(faults)) < 3
    assert not site.client._connection.caller._sockets._slow


@pytest.mark.skipif(not hasattr(signal, "pthread_kill"), reason="needs signals")
@pytest.mark.parametrize("seconds", [0.05, 0.35], ids=["on the socket", "after the handover"])
@pytest.mark.thorough
def test_an_interrupted_write_does_not_take_effect_after_the_next(site, seconds):
    session, gate = site.client._connection.caller._parts.retried.session, threading.Event()
    for node in site.nodes.values():
        node._thread.call_soon(lambda: gate.wait(10))
    former = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        threading.Timer(seconds, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1)).start()
        with pytest.raises(KeyboardInterrupt):
            site.add()
    finally:
        signal.signal(signal.SIGUSR1, former)
        gate.set()
    assert (session.is_retired, session._serials.ahead) == (False, 0)
    site.add()
    assert site.results[-1] == int(site.client.kv_get("count").value) <= site.results[-2] + 2


@pytest.mark.thorough
def test_a_sequence_number_that_an_interrupt_has_lost_ends_its_session(site, monkeypatch):
    def interrupted(session):
        session._serials.take()
        raise KeyboardInterrupt

    session = site.client._connection.caller._parts.retried.session
    with monkeypatch.context() as patch:
        patch.setattr(_OwnSession, "lend", interrupted)
        with pytest.raises(KeyboardInterrupt):
            site.add()
    end = time.monotonic() + 20
    while not session._keeping.done():
        assert time.monotonic() < end
        site.add()
        time.sleep(0.1)  # the session looks at its state once a second, in real time
    check(site)


@pytest.mark.thorough
def test_closing_leaves_the_outcome_of_a_sent_write_open(site, monkeypatch):
    monkeypatch.setattr(FrameServer, "_take", lambda *_: None)
    (closing := threading.Timer(0.6, site.client.close)).start()
    with pytest.raises(OutcomeUnknown):
        site.add()
    closing.join()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.parametrize("kind", ["fork", pytest.param("gevent", marks=pytest.mark.hosts)])
@pytest.mark.thorough
def test_other_kinds_of_workers_count_once(site, authority, kind):
    if kind == "gevent":
        pytest.importorskip("gevent")
    words = [sys.executable, "-c", PROGRAM, kind, authority.ca_file, *site.urls]
    results = subprocess.run(words, stdout=subprocess.PIPE, check=True, timeout=60).stdout.split()
    assert len(results) == 90
    site.results += map(int, results)
    check(site)
