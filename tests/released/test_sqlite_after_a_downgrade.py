"""The floor in the lock file of a SQLite store refuses nothing that 0.1.21, which does not know it, has left."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.released

ADDS_ONE = """
import asyncio, os, sys
from raftkit_core import Node, open_raft

async def main():
    stores = {"storage": "sqlite:raft.db", "state_machine": "sqlite-kv:kv.db", "data_dir": "n1"}
    async with open_raft("n1", network="memory:a", initial_cluster={"n1": Node("memory:a/n1")}, **stores) as raft:
        await raft.kv_increment("count", timeout=60)
        await raft.machine.measure_state_bytes()
        print(int((await raft.kv_get("count")).value), flush=True)
        if sys.argv[1] == "killed":
            os._exit(0)

asyncio.run(main())
"""


@pytest.mark.parametrize("end", ["killed", pytest.param("stopped", marks=pytest.mark.thorough)])
def test_a_downgrade_and_return_raise_no_alarm(python_0_1_21, tmp_path, end):
    for count, (python, how) in enumerate([(sys.executable, "killed"), (python_0_1_21, end), (sys.executable, end)], 1):
        done = subprocess.run([python, "-c", ADDS_ONE, how], cwd=tmp_path, capture_output=True, text=True, timeout=120)
        assert done.stdout == f"{count}\n", done.stderr
        if count == 1:
            assert all('"floor"' in (tmp_path / f"n1/{name}.db.lock").read_text() for name in ("kv", "raft"))
