"""The state machine on RocksDB in ``docs/examples`` passes the kit, and works on real nodes."""

import asyncio
import importlib
import os
import re
import shutil
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random

import pytest
from in_folders import flip
from live_folders import contents
from real_cluster import RealCluster

from raftkit_core.clock import SystemClock
from raftkit_core.errors import RaftError, StorageCorrupt
from raftkit_core.state_machine.capture import capture
from raftkit_core.testing.conformance.machine_case import batch_of, chunks_of, meta_at, stream
from raftkit_core.testing.run_kit import run_kit, summary
from raftkit_core.types.adapter import AdapterContext
from raftkit_http import Client

pytest.importorskip("rocksdict")

EXAMPLES = Path(__file__).resolve().parents[3] / "docs" / "examples"
MACHINE = "import:rocks_machine:Rocks"
SETTINGS = "[raft]\nmax_in_snapshot_log_to_keep = 0\npurge_batch_size = 1\n"
MB = 1_000_000
SLOW_MACHINE = """
import time
from rocks_machine import Rocks

class Slow(Rocks):
    def checkpoint(self, path):
        time.sleep(2)  # as a large database would take
        super().checkpoint(path)
"""


@pytest.fixture
def rocks(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setenv("PYTHONPATH", str(EXAMPLES))
    yield importlib.import_module("rocks_machine")
    for name in ("rocks_machine", "test_rocks_machine"):
        sys.modules.pop(name, None)


# --- the machine alone ------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(600)  # each case has a limit of its own
@pytest.mark.parametrize(
    "cases", [("test_m2_a_", "test_m4_a_damaged"), pytest.param("test_", marks=pytest.mark.process)], ids=["few", "all"]
)
def test_the_kit_passes(rocks, cases):
    results = run_kit(importlib.import_module("test_rocks_machine").TestRocks, only=lambda name: name.startswith(cases))
    assert [f"{result.name}: {result.text}" for result in results if result.outcome == "failed"] == []
    assert sum(result.outcome == "passed" for result in results) >= 5, summary(results)


@asynccontextmanager
async def opened(rocks, folder, **options):
    machine = rocks.Rocks(context := AdapterContext("n1", clock=SystemClock(), data_dir=folder, **options))
    await machine.open(context)
    try:
        yield machine
    finally:
        await machine.close()


def value_of(number, size=1000):
    return Random(number).randbytes(size)


def damage_a_table(folder):
    flip(max(folder.glob("rocks/db-*/*.sst"), key=lambda path: path.stat().st_size))


@pytest.mark.slow
async def test_a_damaged_table_gives_no_digest_and_no_snapshot(rocks, tmp_path):
    async with opened(rocks, tmp_path) as machine:
        await machine.apply(batch_of(1, [rocks.Put(f"k{number}", value_of(number)) for number in range(100)]))
    damage_a_table(tmp_path)
    async with opened(rocks, tmp_path) as machine:
        for read in (machine.digest(), anext(await capture(machine))):
            with pytest.raises(StorageCorrupt, match="checksum mismatch") as raised:
                await read
            assert raised.value.is_damage
        assert not list(tmp_path.glob("rocks/scratch-*"))


@pytest.mark.slow
async def test_a_tool_sees_unflushed_writes_and_changes_nothing(rocks, tmp_path):
    async with opened(rocks, tmp_path / "running") as machine:
        await machine.apply(batch_of(1, [rocks.Put("k", b"v")]))
        shutil.copytree(tmp_path / "running/rocks", killed := tmp_path / "killed/rocks", ignore=lambda *_: ["LOCK"])
    before = contents(killed)
    async with opened(rocks, killed.parent, creates=False, read_only=True) as machine:
        chunks = await chunks_of(machine)
    assert contents(killed) == before
    async with opened(rocks, tmp_path / "restored") as machine:
        await machine.restore_all(meta_at(1), stream(chunks), {})
        assert machine.query(rocks.Get("k")) == b"v"


# --- three real nodes -------------------------------------------------------------------------------------------------


@asynccontextmanager
async def three_nodes(rocks, folder, *, spares=0, machine=MACHINE):
    with RealCluster(folder, 3 + spares, storage="segments:log", machine=machine, settings=SETTINGS) as cluster:
        cluster.start(founders=("n1", "n2", "n3"))
        await cluster.started()
        async with Client(cluster.addresses[:3], codec=rocks.Rocks.codec, timeout=60) as client:
            await client.write(rocks.Put("first", b"1"))
            yield cluster, client


async def put(rocks, client, numbers, size=1000):
    for start in range(0, len(numbers), 10):
        puts = (rocks.Put(f"k{number}", value_of(number, size)) for number in numbers[start : start + 10])
        await asyncio.gather(*map(client.write, puts))


async def has_all(rocks, cluster, numbers, size=1000):
    await cluster.agreed()
    async with Client(cluster.addresses, codec=rocks.Rocks.codec, timeout=60) as client:
        for number in numbers:
            assert await client.query(rocks.Get(f"k{number}"), bytes) == value_of(number, size)


async def purge_logs(cluster, *node_ids):
    """So that a new node needs a snapshot."""
    for node_id in node_ids:
        await asyncio.to_thread(cluster.at, node_id, "snapshot", "create", "--node", node_id)


def offline(cluster, node_id, *words, code=0):
    node = cluster.nodes[node_id]
    flags = ("--id", node_id, "--data-dir", str(node.folder), "--storage", "segments:log", "--state-machine", MACHINE)
    return cluster.command(*words, *flags, code=code)


def peak_bytes(node):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) * 1024


@pytest.mark.process
async def test_kills_lose_no_acknowledged_write(rocks, tmp_path):
    acknowledged = []

    async def write():
        for number in range(10**6):
            with suppress(RaftError):
                await client.write(rocks.Put(f"k{number}", value_of(number)))
                acknowledged.append(number)

    async def snapshot(node_id):
        with suppress(RaftError):
            await client.admin.trigger_snapshot(cluster.urls[node_id])

    async with three_nodes(rocks, tmp_path) as (cluster, client):
        writing = asyncio.ensure_future(write())
        try:
            for victims in (["n1"], ["n2"], ["n3"], ["n1", "n2", "n3"]):
                await asyncio.gather(*map(snapshot, victims))
                cluster.kill(*victims)
                cluster.start(*victims)
                await cluster.started()
                await cluster.until(lambda goal=len(acknowledged) + 30: len(acknowledged) > goal, "more writes")  # noqa: B008
        finally:
            writing.cancel()
            await asyncio.wait([writing])
        await has_all(rocks, cluster, acknowledged)


@pytest.mark.process
@pytest.mark.needs("/proc")
@pytest.mark.timeout(400)
async def test_a_new_node_takes_200_mb_with_under_150_mb_of_extra_memory(rocks, tmp_path):
    async with three_nodes(rocks, tmp_path, spares=1) as (cluster, client):
        await put(rocks, client, range(1000), 200_000)
        await purge_logs(cluster, "n1", "n2", "n3")
        before = peak_bytes(new := cluster.nodes["n4"])
        cluster.at("n1", "member", "add", "n4", new.peer, "--no-wait")
        await cluster.caught_up(client, "n4")
        await has_all(rocks, cluster, [0, 999], 200_000)
        [database] = new.folder.glob("rocks/*")
        assert database.name != "db-000000001", "it has come from a snapshot"
        assert sum(path.stat().st_size for path in database.iterdir()) > 200 * MB
        assert peak_bytes(new) - before < 150 * MB


@pytest.mark.process
async def test_a_backup_restores_the_cluster(rocks, tmp_path):
    async with three_nodes(rocks, tmp_path) as (cluster, client):
        await put(rocks, client, range(100))
        cluster.at("n2", "snapshot", "save", "state.snapshot")
        cluster.kill(*cluster.nodes)
        for node_id in cluster.nodes:
            cluster.wipe(node_id)
        offline(cluster, "n1", "snapshot", "restore", "state.snapshot", "--network", cluster.urls["n1"], "--yes")
        cluster.start(founders=())
        await cluster.started()
        for node_id in ("n2", "n3"):
            cluster.at("n1", "member", "add", node_id, cluster.urls[node_id], "--voter")
        await has_all(rocks, cluster, range(100))


@pytest.mark.process
async def test_a_node_with_a_damaged_table_is_found_and_rejoins(rocks, tmp_path):
    async with three_nodes(rocks, tmp_path) as (cluster, client):
        await put(rocks, client, range(100))
        await cluster.agreed()
        await purge_logs(cluster, "n1", "n2")
        await cluster.stop("n3")
        offline(cluster, "n3", "storage", "verify")
        damage_a_table(folder := cluster.nodes["n3"].folder)
        assert "checksum mismatch" in offline(cluster, "n3", "storage", "verify", code=10)["message"]
        before = contents(folder / "rocks")
        offline(cluster, "n3", "node", "rejoin", "--network", cluster.urls["n3"], "--yes")
        assert contents(folder / "damaged-1/rocks") == before
        cluster.start("n3")
        await cluster.started()
        cluster.at("n1", "member", "rejoin", "n3", "--yes")
        await has_all(rocks, cluster, range(100))


@pytest.mark.process
async def test_a_checkpoint_of_two_seconds_costs_no_election(rocks, tmp_path, monkeypatch):
    (tmp_path / "slow.py").write_text(SLOW_MACHINE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    async with three_nodes(rocks, tmp_path, machine="import:slow:Slow") as (cluster, client):
        await cluster.agreed()
        before, leader = await cluster.statuses(), await cluster.leader()
        building, written = asyncio.ensure_future(purge_logs(cluster, leader)), 0
        while not building.done():
            await put(rocks, client, [written := written + 1])
        await building
        after = await cluster.statuses()
        assert after[leader].snapshot is not None
        assert {each.term for each in after.values()} == {before[leader].term}
