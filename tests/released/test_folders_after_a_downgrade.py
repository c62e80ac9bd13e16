"""What a downgrade has left opens: a release since 0.1.15 and this version take turns on one folder,
after a kill of the other and after a scrub."""

import subprocess
import sys

import pytest
from mixed_cluster import RELEASES_ON_SEGMENTS

pytestmark = [pytest.mark.released, pytest.mark.timeout(600)]

LIFE = """
import asyncio, os, sys
from raftkit_core import Node, open_raft

options = dict(network="memory:own", data_dir="n1", initial_cluster={"n1": Node("memory:own/n1")})

async def live():
    async with open_raft("n1", storage=sys.argv[1], state_machine=sys.argv[2], **options) as raft:
        await raft.wait(60).any_leader()
        found = [record.value for record in await raft.kv_list("")]
        assert found == [b"v" * 40_000] * int(sys.argv[3]), len(found)
        raft.trigger().snapshot()
        await raft.wait(60).metrics(lambda now: now.snapshot, "a snapshot")
        for number in range(3):
            await raft.kv_put(str(len(found) + number), b"v" * 40_000)
        os._exit(0)

asyncio.run(live())
"""


@pytest.mark.parametrize(("storage", "machine"), [("segments:log", "kv"), ("sqlite:raft.db", "sqlite-kv")])
@pytest.mark.parametrize("version", RELEASES_ON_SEGMENTS)
@pytest.mark.thorough(only="sqlite")
def test_each_version_finds_all_that_the_other_has_written(storage, machine, old_python, tmp_path):
    old, new = old_python, sys.executable
    store = ("--id", "n1", "--data-dir", "n1", "--storage", storage, "--state-machine", machine)
    for command in (
        (old, "-c", LIFE, storage, machine, "0"),
        (new, "-c", LIFE, storage, machine, "3"),
        (old, "-c", LIFE, storage, machine, "6"),
        (new, "-m", "raftkit_cli", "storage", "scrub", "1", *store),
        (old, "-c", LIFE, storage, machine, "9"),
    ):
        subprocess.run(command, cwd=tmp_path, check=True, timeout=120)
