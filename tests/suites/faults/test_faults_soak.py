"""Real nodes on the segment log survive kills and power cuts.

    uv run --group faults pytest -m soak tests/suites/faults/test_faults_soak.py -n 2 -rP

Each seed is one round on a new cluster, once with keys and once with a class that runs on the leader. Its history must
be linearizable, its nodes must come to one state, and nothing acknowledged may be missing or applied twice.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from seeding import seeds

from suites.faults.fuse_disk import why_not
from suites.faults.nemeses import (
    PowerCuts,
    fuse_disks,
    garbles,
    kills,
    on,
    one_way,
    partitions,
    pauses,
    proxied,
    repeats,
    slow,
    transfers,
)
from suites.faults.trials import Nemesis, TrialCluster, said, trial
from suites.faults.users import CLASS

pytestmark = [pytest.mark.soak, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]

MACHINES = {"keys": "kv", "class": CLASS}

Scene = tuple[TrialCluster, list[Nemesis]]


@asynccontextmanager
async def killed(folder: Path, machine: str, rounds: int, count: int = 3) -> AsyncIterator[Scene]:
    with TrialCluster(folder, count, machine=machine) as cluster:
        cluster.start()
        yield cluster, [partial(kills, rounds=rounds)]


@asynccontextmanager
async def cut(folder: Path, machine: str, rounds: int, *, after_kills: bool = False) -> AsyncIterator[Scene]:
    with fuse_disks(folder, 3) as disks:
        folders = {name: disk.mount / "data" for name, disk in disks.items()}
        with TrialCluster(folder, machine=machine, folders=folders) as cluster:
            cluster.start()
            yield cluster, [PowerCuts(disks, rounds, after_kills=after_kills)]


@asynccontextmanager
async def disturbed(folder: Path, machine: str, rounds: int) -> AsyncIterator[Scene]:
    async with proxied(folder, machine=machine) as (cluster, links):
        bad_links = [on(links, each, rounds) for each in (repeats, garbles, slow, one_way, partitions)]
        yield cluster, [*bad_links, partial(pauses, rounds=rounds), partial(transfers, rounds=rounds)]


KINDS: dict[str, tuple[Callable[[Path, str, int], AbstractAsyncContextManager[Scene]], int]] = {
    "kills": (killed, 8),
    "power cuts": (cut, 6),
    "kill, restart, power cut": (partial(cut, after_kills=True), 3),
    "kills, 5 nodes": (partial(killed, count=5), 6),
    "links, pauses, transfers": (disturbed, 2),
}
"""The kinds of round, and how often each strikes. A strike hits one node, all nodes or a majority."""


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", seeds(len(KINDS)))
@pytest.mark.parametrize("name", MACHINES)
def test_a_round_of_faults_loses_nothing(name: str, seed: int, tmp_path: Path) -> None:
    asyncio.run(run_round(seed, MACHINES[name], tmp_path))


async def run_round(seed: int, machine: str, folder: Path) -> None:
    async def strike(cluster: TrialCluster, chance: random.Random) -> None:
        await cluster.started()
        while not all(each.purged for each in (await cluster.statuses()).values()):
            await cluster.progress(50)  # every restart shall need a snapshot
        for nemesis in nemeses:
            await nemesis(cluster, chance)

    kind = list(KINDS)[seed % len(KINDS)]
    scene, strikes = KINDS[kind]
    async with scene(folder, machine, strikes) as (cluster, nemeses):
        result = await trial(cluster, strike, seed=seed, keep=folder, sessions=True)
    print(f"{kind}: {dict(cluster.counts)}; {said(result)}; served again after {result.recovery_s:.2f} s")
    assert not result.report.findings
    assert not result.report.undecided
