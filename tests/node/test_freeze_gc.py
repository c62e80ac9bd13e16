"""The setting ``freeze_gc``. It affects the whole process, so each test starts one."""

import json
import os
import sys
from pathlib import Path

import clean_commands
import pytest

pytestmark = pytest.mark.slow

ROUNDS = os.environ.get("RAFTKIT_FREEZE_ROUNDS", "12")
SLOW_COLLECTIONS = """
import asyncio, gc, itertools, logging, sys
from raftkit_core import Config, Node, open_raft
from raftkit_core.util import collector

async def main():
    logging.basicConfig(stream=sys.stdout)
    config, members = Config(freeze_gc=sys.argv[1] == "on"), {"n1": Node("memory:hub/n1")}
    adapters = {"storage": "memory:", "network": "memory:hub"}
    async with open_raft("n1", **adapters, initial_cluster=members, config=config) as raft:
        collector.thread_time = itertools.count(step=0.3).__next__
        record = []
        for _ in range(2):
            gc.collect()
            await raft.kv_put("k", b"v")
            await asyncio.sleep(0.2)
        print("visited while open:", any(each is record for each in gc.get_objects()))
    print("visited afterwards:", any(each is record for each in gc.get_objects()))

asyncio.run(main())
"""


def test_survivors_of_a_slow_collection_are_frozen_until_the_node_closes(tmp_path):
    output = clean_commands.run(sys.executable, "-c", SLOW_COLLECTIONS, "on", cwd=tmp_path, seconds=60)
    assert "visited while open: False" in output
    assert "visited afterwards: True" in output
    assert "freeze_gc" not in output


def test_without_the_setting_a_node_freezes_nothing_and_names_it_once(tmp_path):
    output = clean_commands.run(sys.executable, "-c", SLOW_COLLECTIONS, "off", cwd=tmp_path, seconds=60)
    assert "visited while open: True" in output
    assert output.count("the setting freeze_gc") == 1


@pytest.mark.parametrize("kind", ["connections", "restores", "groups"])
def test_frozen_garbage_stays_bounded(kind):
    output = clean_commands.run(sys.executable, "frozen_soak.py", ROUNDS, kind, cwd=Path(__file__).parent, seconds=170)
    blocks = json.loads(output.splitlines()[-1])
    assert max(blocks) < 2 * blocks[0], blocks
