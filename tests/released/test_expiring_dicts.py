"""An ``ExpiringDict`` that was stored before it had permanent keys opens unchanged."""

import json
from math import inf
from pathlib import Path

import clean_commands
import pytest
from mixed_cluster import storage_of
from pantry import LedPantry, Pantry, SwitchedPantry
from waiting import eventually

from raftkit_core import open_raft

pytestmark = [pytest.mark.released, pytest.mark.timeout(300), pytest.mark.parametrize("version", ["0.1.23"])]

JARS = [("1b", 1), ("1a", 1), ("2b", 1), ("2a", 1)]


@pytest.mark.parametrize(("stored", "kind"), [(Pantry, Pantry), (Pantry, SwitchedPantry), (LedPantry, LedPantry)])
async def test_a_store_replays_to_the_same_keys(version, stored, kind, old_python, tmp_path):
    def run_old(kind):
        words = "pantry.py", tmp_path, storage_of(version), kind.__name__
        return clean_commands.run(old_python, *words, cwd=Path(__file__).parent, seconds=120)

    async def has_switched():
        return raft.machine.runs_on_leader

    run_old(stored)
    options = {"storage": storage_of(version), "network": "memory:pantry", "data_dir": tmp_path}
    async with open_raft("n1", state_machine=kind, **options) as raft:
        pantry = kind(raft, timeout=60)
        assert await pantry.jars.items() == JARS
        assert await pantry.visits.size() == 0
        assert await pantry.jars.items(2, after="1a") == [("1b", 1), ("2a", 1)]
        wanted = JARS
        if kind is not Pantry:
            await eventually(has_switched)
            assert await pantry.jars.clear("1") == 2
            await pantry.jars.set("2a", 3, inf)
            wanted = [("2b", 1), ("2a", 3)]
    assert list(map(tuple, json.loads(run_old(kind)))) == wanted
