"""A node whose event loop was closed in the middle of its work gives back its files, its stores and its port.

Each program has a process of its own, because Python complains of the tasks that a closed loop leaves behind.
"""

import subprocess
import sys

import pytest
from adapter_matrix import DURABLE, on

from raftkit_core.testing.ports import free_ports

pytestmark = pytest.mark.slow

BUSY = """
import asyncio, sys
from raftkit_core import Node, open_raft

storage, machine, *urls = sys.argv[1:]
members = {f"n{number}": Node(url) for number, url in enumerate(urls)}
acknowledged = 0

async def write(raft, has_written):
    global acknowledged
    while True:
        await raft.kv_put("key", b"%d" % (acknowledged + 1), timeout=30)
        acknowledged += 1
        raft.trigger().snapshot()
        has_written.set()

async def run(steps):
    choices = dict(initial_cluster=members, storage=storage, state_machine=machine)
    nodes = [await open_raft(name, network=node.peer, data_dir=name, **choices) for name, node in members.items()]
    found = await nodes[0].kv_get("key", timeout=30)
    print((int(found.value) if found else 0) >= acknowledged)
    has_written = asyncio.Event()
    writing = asyncio.Task(write(nodes[0], has_written))
    await has_written.wait()
    for _ in range(steps):
        await asyncio.sleep(0)
    return nodes

for steps in (0, 4, 8, 16):
    loop = asyncio.new_event_loop()
    nodes = loop.run_until_complete(run(steps))
    loop.close()
    for raft in nodes:
        asyncio.run(raft.shutdown())
"""

HELD = """
import asyncio, pkgutil, sys, threading, time
from raftkit_core import Node, open_raft

path, _, name = sys.argv[1].rpartition(".")
owner = pkgutil.resolve_name(path)
method = getattr(owner, name)
has_begun, is_closed, has_ended = (threading.Event() for _ in range(3))

def held(*arguments, **options):
    has_begun.set()
    is_closed.wait()
    time.sleep(0.3)  # a shutdown that does not wait would end meanwhile
    result = method(*arguments, **options)
    has_ended.set()
    return result

def node(network):
    choices = dict(storage="sqlite:raft.db", state_machine="sqlite-kv", data_dir=".")
    return open_raft("n1", network=network, initial_cluster={"n1": Node(f"{network}/n1")}, **choices)

async def first():
    raft = await node("memory:held")
    await raft.kv_put("key", b"kept", timeout=30)
    setattr(owner, name, held)
    writing = asyncio.Task(raft.kv_put("other", b"", timeout=30))
    raft.trigger().snapshot()
    await asyncio.to_thread(has_begun.wait)
    setattr(owner, name, method)
    return raft

async def second():
    async with node("memory:held") as raft:
        print((await raft.kv_get("key", timeout=30)).value.decode())

loop = asyncio.new_event_loop()
raft = loop.run_until_complete(first())
loop.close()
is_closed.set()
asyncio.run(raft.shutdown())
print(has_ended.is_set())
asyncio.run(second())
"""


def output_of(program, *arguments, folder):
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@on("segments", *DURABLE)
@pytest.mark.thorough
def test_a_busy_cluster_starts_again_with_all_acknowledged_writes(adapters, tmp_path):
    # A takeover would hide a Redis store that was not released.
    stores = [url.replace("takeover=true", "takeover=false") for url in (adapters.storage(), adapters.machine())]
    urls = [f"http://127.0.0.1:{port}" for port in free_ports(2)]
    assert output_of(BUSY, *stores, *urls, folder=tmp_path) == ["True"] * 4


@pytest.mark.parametrize(
    "method",
    [
        "raftkit_sqlite.session:Session.write",
        "raftkit_sqlite.session:Session.tidy",
        "raftkit_sqlite.kv_session:KvSession.apply",
        "raftkit_core.storage.file_snapshots:FileSnapshotStorage._publish",
    ],
)
@pytest.mark.thorough
def test_the_files_are_released_after_a_thread_has_finished_its_work(method, tmp_path):
    assert output_of(HELD, method, folder=tmp_path) == ["True", "kept"]
