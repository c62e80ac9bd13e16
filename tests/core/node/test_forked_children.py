"""A child forked from a node's process keeps neither the node's store nor its port, and does not disturb them."""

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftkit_core import open_raft
from raftkit_core.errors import StorageLocked
from raftkit_core.testing.conformance.log_storage import context, entries, opened, read_all
from raftkit_core.testing.ports import free_ports
from raftkit_sqlite import SqliteLogStorage

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")]

NODE = """
import asyncio, os, sys, time
from raftkit_core import Node, open_raft

async def main(url, folder):
    async with open_raft("n1", storage="sqlite:n1.db", network=url, data_dir=folder):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        child = os.fork()
        if child == 0:
            time.sleep(600)
            os._exit(0)
        print(child, flush=True)
        await asyncio.sleep(600)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
def living() -> Iterator[list[int]]:
    """Ids of processes to end after the test."""
    found: list[int] = []
    yield found
    for process in found:
        os.kill(process, signal.SIGKILL)


@pytest.mark.thorough
def test_after_a_node_s_death_its_forked_child_has_neither_store_nor_port(tmp_path: Path, living: list[int]) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    with subprocess.Popen(
        [sys.executable, "-c", NODE, url, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as node:
        assert node.stdout is not None
        assert node.stdin is not None
        assert node.stdout.readline() == "ready\n"
        client = HTTPConnection("127.0.0.1", port, timeout=30)
        client.request("GET", "/healthz")
        client.getresponse().read()
        node.stdin.write("fork\n")
        node.stdin.flush()
        living.append(int(node.stdout.readline()))
        node.kill()
    assert client.sock.recv(1) == b"", "the child holds the client's connection open"
    client.close()

    async def start_again() -> None:
        async with open_raft("n1", storage="sqlite:n1.db", network=url, data_dir=tmp_path):
            os.kill(living[0], 0)  # it is still there

    asyncio.run(start_again())


@pytest.mark.thorough
def test_a_forked_child_that_ends_leaves_its_parent_s_store_alone(tmp_path: Path) -> None:
    """The child's interpreter closes the inherited files at exit. SQLite's write-ahead log and the parent's claim on
    the store must survive that."""
    program = """
import asyncio, gc, os, sys
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.conformance.log_storage import context, entries, write
from raftkit_sqlite import SqliteLogStorage

async def begin():
    await storage.open(context())
    await write(storage, LogBatch(entries=entries(1, 0, 5)))

async def go_on():
    await write(storage, LogBatch(entries=entries(1, 5, 9)))
    print("written", flush=True)
    sys.stdin.read()

storage = SqliteLogStorage(sys.argv[1])
loop = asyncio.new_event_loop()
loop.run_until_complete(begin())
child = os.fork()
if child == 0:
    del storage, loop
    gc.collect()
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
loop.run_until_complete(go_on())
"""
    path = tmp_path / "n1.db"
    with subprocess.Popen(
        [sys.executable, "-c", program, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline() == "written\n"
        assert path.with_name("n1.db-wal").stat().st_size
        with pytest.raises(StorageLocked, match=f"process {parent.pid} "):
            asyncio.run(SqliteLogStorage(path).open(context()))
        parent.kill()

    async def check() -> None:
        async with opened(lambda: SqliteLogStorage(path)) as storage:
            assert await read_all(storage, 0, 9) == entries(1, 0, 9)

    asyncio.run(check())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells who has a file open")
@pytest.mark.thorough
def test_the_error_for_a_store_in_use_names_the_living_process(tmp_path: Path, living: list[int]) -> None:
    """A child that inherits the lock's file descriptor through ``subprocess`` keeps the store locked."""
    program = """
import asyncio, subprocess, sys
from raftkit_core.testing.conformance.log_storage import context
from raftkit_sqlite import SqliteLogStorage

async def main():
    storage = SqliteLogStorage(sys.argv[1])
    await storage.open(context())
    lock = storage._store.lock.descriptor
    heir = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], pass_fds=[lock])
    print(heir.pid, flush=True)
    sys.stdin.read()

asyncio.run(main())
"""
    path = tmp_path / "n1.db"
    with subprocess.Popen(
        [sys.executable, "-c", program, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdout is not None
        heir = int(parent.stdout.readline())
        living.append(heir)
        parent.kill()
    with pytest.raises(
        StorageLocked, match=f"held by process {heir}, a child of node n1, process {parent.pid}"
    ) as told:
        asyncio.run(SqliteLogStorage(path).open(context()))
    assert f"kill {heir}" in (told.value.hint or "")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells who has a file open")
@pytest.mark.thorough
def test_a_store_is_reported_as_in_use_while_other_processes_end(tmp_path: Path, monkeypatch) -> None:
    scandir = os.scandir
    ended = []

    def scandir_after_an_exit(path):
        if re.fullmatch(r"/proc/\d+/fd", str(path)) and not ended:
            ended.append(path)
            raise FileNotFoundError(path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", scandir_after_an_exit)
    command = [sys.executable, "-c", NODE, "memory:", str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout.readline() == b"ready\n"
            with pytest.raises(StorageLocked, match=f"node n1, process {node.pid}"):
                asyncio.run(SqliteLogStorage(tmp_path / "n1.db").open(context()))
        finally:
            node.kill()
    assert ended


@pytest.mark.skipif(sys.platform != "linux", reason="forks through libc")
def test_a_child_of_a_fork_in_c_cannot_release_its_parent_s_store(tmp_path: Path) -> None:
    program = """
import ctypes, os, pathlib
from raftkit_core.storage.lock import StoreLock

lock = StoreLock(pathlib.Path("store"))
lock.acquire("n1")
if (child := ctypes.PyDLL(None).fork()) == 0:
    lock.release()
    os._exit(0)
os.waitpid(child, 0)
StoreLock(pathlib.Path("store")).acquire("n2")
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert "is held by node n1" in done.stderr
