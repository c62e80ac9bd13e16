"""A stored ``ExpiringDict`` opens unchanged, and the newest release can run beside its permanent keys."""

import json
from math import inf
from pathlib import Path

import clean_commands
import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, lead, start, started, storage_of
from old_version import NEWEST
from pantry import LedPantry, Pantry, SwitchedPantry, fill
from waiting import eventually

from raftkit_core import open_raft
from raftkit_core.errors import CommandRejected, RaftError
from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300), pytest.mark.parametrize("version", [NEWEST])]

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


@pytest.mark.parametrize("kind", [Pantry, LedPantry])
@pytest.mark.thorough(only="LedPantry")
async def test_a_half_upgraded_cluster_agrees(version, kind, old_python, tmp_path):
    machine = f"import:pantry:{kind.__name__}"
    old = Release(old_python, machine)
    with started(tmp_path, old, old, old, storage=SEGMENTS) as cluster:
        await eventually(cluster.leader)
        async with Client(cluster.addresses, timeout=60, retry_writes=True) as client:
            pantry = kind(client, timeout=60)
            await fill(pantry, "1")
            cluster.kill("n1")
            start(cluster, "n1", Release(TODAY, machine))
            await cluster.agreed()
            await lead(cluster, "n1")
            async with Client(cluster.addresses[:1], timeout=60, discover=False) as direct:
                jars = kind(direct).jars
                if kind is Pantry:
                    await fill(pantry, "2")
                    with pytest.raises(CommandRejected, match="run on the leader"):
                        await jars.clear()
                else:
                    await jars.set("2b", 1, inf)
                    await jars.set("2a", 1, inf)
                    await jars.set("3", 1, inf)
                    assert await jars.clear("3") == 1
            await lead(cluster, "n3")
            with pytest.raises(RaftError):
                await pantry.jars.clear()
            assert await pantry.jars.items() == JARS
            assert not (await cluster.agreed()).diverged
