"""Real nodes on the segment log come through 500 kills and 200 power cuts. The run is resumable.

    uv run --group faults pytest -m soak tests/suites/faults/test_faults_soak.py -n 2 -rP

Half of the faults strike nodes with keys, and half nodes with a class that runs on the leader. ``KILLS`` and
``POWER_CUTS`` in the environment set other totals. Every round is a new cluster, seeded by its number. Its history must
be linearizable, its nodes must come to one state, and nothing acknowledged may be missing or applied twice. Each test
prints a table at its end; docs/reference/reliability.md gives the totals.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from fuse_disk import why_not
from ledger import Ledger, percentile, say
from nemeses import (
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
from nodes import Nemesis, RealCluster, trial
from users import CLASS

pytestmark = [pytest.mark.soak, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]

KILLS = int(os.environ.get("KILLS", "500"))
POWER_CUTS = int(os.environ.get("POWER_CUTS", "200"))
SEED = 20261126
MACHINES = {"keys": "kv", "class": CLASS}

Scene = tuple[RealCluster, list[Nemesis]]


@asynccontextmanager
async def killed(folder: Path, machine: str, rounds: int, count: int = 3) -> AsyncIterator[Scene]:
    with RealCluster(folder, count, machine=machine) as cluster:
        cluster.start()
        yield cluster, [partial(kills, rounds=rounds)]


@asynccontextmanager
async def cut(folder: Path, machine: str, rounds: int, *, after_kills: bool = False) -> AsyncIterator[Scene]:
    with fuse_disks(folder, 3) as disks:
        folders = {name: disk.mount / "data" for name, disk in disks.items()}
        with RealCluster(folder, machine=machine, folders=folders) as cluster:
            cluster.start()
            yield cluster, [PowerCuts(disks, rounds, after_kills=after_kills)]


@asynccontextmanager
async def disturbed(folder: Path, machine: str, rounds: int) -> AsyncIterator[Scene]:
    async with proxied(folder, machine=machine) as (cluster, links):
        bad_links = [on(links, each, rounds) for each in (repeats, garbles, slow, one_way, partitions)]
        yield cluster, [*bad_links, partial(pauses, rounds=rounds), partial(transfers, rounds=rounds)]


KINDS: dict[str, tuple[Callable[[Path, str, int], AbstractAsyncContextManager[Scene]], int]] = {
    "kills": (killed, 19),
    "power cuts": (cut, 13),
    "kill, restart, power cut": (partial(cut, after_kills=True), 13),
    "kills, 5 nodes": (partial(killed, count=5), 12),
    "links, pauses, hand-overs": (disturbed, 2),
}
"""The kinds of round, and how often each strikes."""


def next_kind(rounds: list[dict[str, Any]]) -> str | None:
    """Each kind once, and then those whose faults are still lacking."""
    if len(rounds) < len(KINDS):
        return list(KINDS)[len(rounds)]
    faults = total(rounds)
    if faults["power cut"] < POWER_CUTS / len(MACHINES):
        return "kill, restart, power cut" if len(rounds) % 2 else "power cuts"
    return "kills" if faults["kill -9"] < KILLS / len(MACHINES) else None


async def run_round(ledger: Ledger, kind: str, machine: str, strikes: int, folder: Path) -> None:
    async def strike(cluster: RealCluster, chance: random.Random) -> None:
        await cluster.started()
        while not all(each.purged for each in (await cluster.statuses()).values()):
            await cluster.progress(50)  # every restart shall need a snapshot
        for nemesis in nemeses:
            await nemesis(cluster, chance)

    number, began = len(ledger.rounds), time.monotonic()
    (folder := folder / f"round{number}").mkdir()
    async with KINDS[kind][0](folder, machine, strikes) as (cluster, nemeses):
        result = await trial(cluster, strike, seed=SEED + number, keep=ledger.folder, sessions=True)
    entry = {
        "round": number,
        "kind": kind,
        "faults": dict(cluster.counts),
        "seconds": round(time.monotonic() - began, 1),
        "operations": result.report.operations,
        "outcomes": result.report.outcomes,
        "acknowledged": result.acknowledged,
        "lost": len(result.report.findings),
        "undecided": len(result.report.undecided),
        "recovery_s": round(result.recovery_s, 2),
    }
    ledger.add(entry)
    say(f"round {number + 1}, {kind}: {entry['seconds']} s, {result.acknowledged} changes, {entry['faults']}")


def conclude(ledger: Ledger, name: str) -> None:
    table = table_of(ledger.rounds)
    (ledger.folder / f"faults-{name}.md").write_text(table)
    say(table)
    assert all(entry["lost"] == entry["undecided"] == 0 for entry in ledger.rounds)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", MACHINES)
def test_hundreds_of_kills_and_power_cuts_lose_nothing(name: str, tmp_path: Path) -> None:
    ledger = Ledger(f"faults-{name}")
    while (kind := next_kind(ledger.rounds)) is not None:
        asyncio.run(run_round(ledger, kind, MACHINES[name], KINDS[kind][1], tmp_path))
    conclude(ledger, name)


@pytest.mark.parametrize(
    ("name", "kind", "strikes"),
    [("keys", "kills", 4), ("class", "kill, restart, power cut", 2), ("class", "links, pauses, hand-overs", 1)],
)
def test_a_small_round_loses_nothing(name: str, kind: str, strikes: int, tmp_path: Path) -> None:
    ledger = Ledger("faults", tmp_path)
    asyncio.run(run_round(ledger, kind, MACHINES[name], strikes, tmp_path))
    conclude(ledger, name)
    assert next_kind(ledger.rounds) is not None


def total(rounds: list[dict[str, Any]]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for entry in rounds:
        counts.update(entry["faults"])
    return counts


def table_of(rounds: list[dict[str, Any]]) -> str:
    lines = [
        "| rounds of | count | faults | operations | changes acknowledged | unknown | lost | undecided | recovery |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    for kind in dict.fromkeys(entry["kind"] for entry in rounds):
        lines.append(_row(kind, [entry for entry in rounds if entry["kind"] == kind]))
    lines.append(_row("**all**", rounds))
    waits = [entry["recovery_s"] for entry in rounds]
    lines.append("")
    lines.append(
        f"From the end of the faults to the next answered write: median {percentile(waits, 0.5):.2f} s, longest"
        f" {max(waits):.2f} s (nodes that must be started included)."
    )
    return "\n".join(lines) + "\n"


def _row(kind: str, rounds: list[dict[str, Any]]) -> str:
    faults = ", ".join(f"{count} {name}" for name, count in sorted(total(rounds).items()))
    cells = [
        kind,
        str(len(rounds)),
        faults,
        str(sum(entry["operations"] for entry in rounds)),
        str(sum(entry["acknowledged"] for entry in rounds)),
        str(sum(entry["outcomes"].get("unknown", 0) for entry in rounds)),
        str(sum(entry["lost"] for entry in rounds)),
        str(sum(entry["undecided"] for entry in rounds)),
        f"{max(entry['recovery_s'] for entry in rounds):.2f} s",
    ]
    return "| " + " | ".join(cells) + " |"
