"""Autopilot after ``raftkit recover``, ``raftkit snapshot restore`` and ``raftkit storage restore``."""

import asyncio
from pathlib import Path

import pytest
from piloted import Piloted, piloted

from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.offline import move
from raftkit_core.offline.archive import BackupFile
from raftkit_core.offline.machine import standing_of
from raftkit_core.offline.recover import apply_recovery, look, plan_recovery
from raftkit_core.offline.seed import inspect, seed_cluster
from raftkit_core.offline.store import open_store
from raftkit_core.storage.memory import MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.types.adapter import AdapterContext

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def recover(cluster: Piloted, survivor: str) -> None:
    """Stop all nodes, recover the cluster from ``survivor``, and start only that node."""
    await cluster.close()
    disk, context = cluster.disk(survivor), AdapterContext(survivor, clock=cluster.clock)
    async with open_store(MemoryLogStorage(disk), MemorySnapshotStorage(disk), context) as store:
        found = await look(store, await standing_of(store, KvStateMachine(), context))
        await apply_recovery(store, plan_recovery([found], random_hex="ab" * 16))
    await cluster.join(survivor)
    await cluster.leader(survivor)


async def restore(cluster: Piloted, node_id: str, file: Path) -> None:
    """Save a snapshot, stop all nodes, restore the snapshot on an empty disk of ``node_id``, and start only that."""
    leader = await cluster.leader()
    leader.trigger().snapshot()
    await cluster.until(lambda: leader.metrics().value.snapshot)
    source = await leader.get_snapshot()
    file.write_bytes(b"".join([chunk async for chunk in source.open(0)]))  # noqa: ASYNC240
    await source.close()
    await cluster.close()
    cluster.wipe(node_id)
    disk = cluster.disk(node_id)
    await seed_cluster(
        *(file, inspect(file), MemoryLogStorage(disk), MemorySnapshotStorage(disk)),
        AdapterContext(node_id, clock=cluster.clock),
        node=cluster.address(node_id),
        machine="kv/1",
        single_term_leader=False,
        new_store_id="e" * 32,
        random_hex="ab" * 16,
    )
    await cluster.join(node_id)
    await cluster.leader(node_id)


async def has_three_bound_voters(cluster: Piloted) -> None:
    """Wait until n1 to n3 vote and are ready. Check that the membership records their stores, and the key ``kept``."""
    await cluster.until(lambda: cluster.membership.configs == (("n1", "n2", "n3"),))
    await cluster.until(lambda: all(raft.joining is None for raft in cluster.rafts.values()))
    for raft in cluster.rafts.values():
        assert cluster.membership.nodes[raft.id].store_id == raft.store_id
        assert (await raft.kv_get("kept")).value == b"value"
    assert (await cluster.report()).applicants == []


@pytest.mark.parametrize("how", ["recover", "restore"])
@pytest.mark.thorough(unless="restore")
async def test_old_stores_stay_out_and_emptied_nodes_vote_once_autopilot_is_on_again(how: str, tmp_path: Path) -> None:
    async with piloted(4) as cluster:
        await cluster.applied((await cluster.newest.kv_put("kept", b"value")).revision)
        old_id = cluster.newest.cluster_id
        await (recover(cluster, "n1") if how == "recover" else restore(cluster, "n1", tmp_path / "snapshot"))
        assert (await cluster.report()).policy is None

        # An old voter and an old standby still have the old policy, but no quorum.
        await cluster.join("n2", "n4")
        old = [cluster.raft("n2"), cluster.raft("n4")]
        logs = [raft.metrics().value.last_log_id for raft in old]
        await cluster.pilot(replace_after_ms=2000)
        await asyncio.sleep(6)
        assert [node_id for node_id, node in cluster.membership.nodes.items() if node.store_id] == ["n1"]
        assert cluster.membership.voter_ids == ("n1",)
        assert [raft.metrics().value.last_log_id for raft in old] == logs
        assert all(raft.cluster_id == old_id and raft.joining is not None for raft in old)

        await cluster.kill("n4")
        await cluster.newest.set_autopilot(None)
        await cluster.lose_disk("n2")
        cluster.wipe("n3")
        await cluster.join("n3")
        await cluster.stays(4)
        await cluster.pilot()
        await has_three_bound_voters(cluster)


@pytest.mark.thorough
async def test_nodes_that_waited_with_empty_disks_follow_the_recovery_and_can_lose_a_disk_again() -> None:
    async with piloted() as cluster:
        await cluster.applied((await cluster.newest.kv_put("kept", b"value")).revision)
        await cluster.kill("n3")
        await cluster.lose_disk("n1")
        await cluster.lose_disk("n2")
        await cluster.join("n3")
        await asyncio.sleep(3)
        await recover(cluster, "n3")
        await cluster.join("n1", "n2")
        await cluster.stays(3)
        assert not [event for raft in cluster.rafts.values() for event in raft.events() if "refuses" in event.message]
        await cluster.pilot(admit=())  # members need no pattern
        await has_three_bound_voters(cluster)
        assert cluster.rules() == ["admit", "admit", "grow"], "the stores are recorded before the nodes vote"
        await cluster.lose_disk("n1")
        await cluster.until(lambda: cluster.raft("n1").joining is None)
        await has_three_bound_voters(cluster)


async def test_after_a_recovery_only_nodes_that_announce_themselves_get_a_vote() -> None:
    """n2 comes back without ``join``, so its store stays unknown. n3 comes back at another address."""
    async with piloted() as cluster:
        await recover(cluster, "n1")
        cluster.wipe("n2")
        await cluster.start("n2")
        await cluster.pilot(replace_after_ms=2000)
        moved = await cluster.join_at("elsewhere", "n3")
        await cluster.until(lambda: cluster.membership.nodes["n3"].store_id == moved.store_id)
        await cluster.stays(4)
        assert cluster.membership.voter_ids == ("n1",)


async def test_a_voter_restored_from_its_backup_loses_its_vote_until_it_has_caught_up(tmp_path: Path) -> None:
    async with piloted() as cluster:
        await cluster.kill("n3")
        disk, context = cluster.disk("n3"), AdapterContext("n3", clock=cluster.clock)
        async with open_store(MemoryLogStorage(disk), MemorySnapshotStorage(disk), context) as store:
            await move.back_up(store, tmp_path / "backup", created_ms=0, version="0")
        await cluster.join("n3")
        await cluster.applied((await cluster.newest.kv_put("kept", b"value")).revision)
        await cluster.kill("n3")
        cluster.wipe("n3")
        disk, backup = cluster.disk("n3"), BackupFile(tmp_path / "backup")
        backup.check()
        await move.restore(backup, MemoryLogStorage(disk), MemorySnapshotStorage(disk), context, new_store_id="e" * 32)
        await cluster.join("n3")
        await cluster.until(lambda: cluster.raft("n3").joining is None)
        assert cluster.rules() == ["drop", "admit", "refill"]
        await has_three_bound_voters(cluster)
