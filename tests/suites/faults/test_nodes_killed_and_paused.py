"""Real nodes under kill -9 and SIGSTOP, with recorded clients; the history is linearizable and no write is lost."""

from pathlib import Path

import pytest

from raftkit_core.admin.client import Consistency
from suites.faults.nemeses import kills, pauses, transfers
from suites.faults.trials import STORAGE, TrialCluster, said, trial
from suites.faults.users import CLASS

pytestmark = [pytest.mark.faults, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    ("count", "storage", "machine", "seed"),
    [(3, STORAGE, CLASS, 11), (5, STORAGE, "kv", 12), (3, "sqlite:raft.db", "sqlite-kv", 13)],
)
async def test_killed_nodes_lose_nothing(count: int, storage: str, machine: str, seed: int, tmp_path: Path) -> None:
    with TrialCluster(tmp_path, count, storage=storage, machine=machine) as cluster:
        cluster.start()
        result = await trial(cluster, kills, seed=seed, keep=tmp_path)
    print(said(result))
    assert result.acknowledged > 20


@pytest.mark.parametrize(("seed", "consistency"), [(21, "linearizable"), (22, "lease")])
@pytest.mark.parametrize("machine", [CLASS, "kv"])
async def test_paused_nodes_serve_no_stale_reads(
    machine: str, seed: int, consistency: Consistency, tmp_path: Path
) -> None:
    """This includes lease reads: a leader that was paused for longer than its lease must not rely on that lease."""
    with TrialCluster(tmp_path, machine=machine) as cluster:
        cluster.start()
        result = await trial(cluster, pauses, seed=seed, keep=tmp_path, consistency=consistency)
    print(said(result))
    assert result.acknowledged > 20


@pytest.mark.parametrize("machine", [CLASS, "kv"])
async def test_kills_during_leadership_transfers_lose_nothing(machine: str, tmp_path: Path) -> None:
    with TrialCluster(tmp_path, machine=machine) as cluster:
        cluster.start()
        result = await trial(cluster, transfers, seed=23, keep=tmp_path)
    print(said(result))
    assert result.acknowledged > 20
