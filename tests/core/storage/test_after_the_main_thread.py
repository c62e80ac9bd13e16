"""Python's thread pools refuse all work once the main thread has ended, but a node in another thread goes on."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys, threading
from raftkit_core import Node, open_raft
from raftkit_core.util.profiling import in_new_thread

is_open = threading.Event()

async def work():
    async with open_raft(
        "n1", storage=sys.argv[1], state_machine=sys.argv[2], network="memory:own", data_dir=".",
        initial_cluster={"n1": Node("memory:own/n1")},
    ) as raft:
        await raft.wait(30).any_leader()
        is_open.set()
        threading.main_thread().join()
        for number in range(10):
            await raft.kv_put(str(number), bytes(30_000))
        raft.trigger().snapshot()
        await raft.wait(30).metrics(lambda now: now.snapshot, "a snapshot")
        print(in_new_thread(len, await raft.kv_list("")))

threading.Thread(target=asyncio.run, args=(work(),)).start()
is_open.wait(40)
"""


@pytest.mark.parametrize("adapters", ["segments:log kv", "sqlite:raft.db sqlite-kv"])
@pytest.mark.thorough(unless=r"^sqlite:raft\.db sqlite-kv$")
def test_a_node_in_the_event_loop_of_a_thread_writes_and_builds_a_snapshot(adapters, tmp_path):
    command = [sys.executable, "-c", PROGRAM, *adapters.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=50, check=False)
    assert done.stdout == "10\n", done.stderr
