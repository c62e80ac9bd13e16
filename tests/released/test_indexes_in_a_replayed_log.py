"""Commands that every node runs get from an index what they got in 0.1.17, so its log replays to the same state."""

import json
from pathlib import Path

import clean_commands
import pytest
from job_board import ACTIONS
from mixed_cluster import TODAY

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]

PROGRAM = """
import asyncio, json, sys
from job_board import Board
from raftkit_core import Config, open_raft

async def main():
    options = {"storage": "segments:log", "network": "memory:board", "data_dir": sys.argv[1]}
    async with open_raft("n1", state_machine=Board, config=Config(hold_levels=True), **options) as raft:
        if raft.is_pristine:
            await raft.initialize(["n1"])
            await Board(raft, timeout=60).act()
        print(json.dumps(await Board(raft, timeout=60).seen()))
        assert (await raft.status()).snapshot is None

asyncio.run(main())
"""


@pytest.mark.parametrize("version", ["0.1.17"])
def test_the_log_gives_the_same_outcomes_and_only_queries_are_corrected(old_python, tmp_path):
    def seen(python):
        return json.loads(clean_commands.run(python, "-c", PROGRAM, tmp_path, cwd=Path(__file__).parent, seconds=120))

    outcomes, months = seen(old_python)
    assert (len(outcomes), outcomes[0], months) == (len(ACTIONS), "[]", 0)
    assert seen(TODAY) == [outcomes, 5]
