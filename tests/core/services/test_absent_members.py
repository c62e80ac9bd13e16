"""A leader keeps the entries that an absent member misses, while they cost less than a snapshot."""

import pytest
from in_folders import in_folders
from waiting import eventually

from raftkit_core import Config, SnapshotPolicy
from raftkit_core.services.health import space
from raftkit_core.types.log_id import index_of

pytestmark = pytest.mark.slow

SMALL = {"snapshot_policy": SnapshotPolicy.LogsSinceLast(40), "max_in_snapshot_log_to_keep": 10, "purge_batch_size": 1}


@pytest.mark.parametrize("machine", ["sqlite-kv", "kv"])
@pytest.mark.parametrize(
    ("case", "needs_snapshot"),
    [
        ("a follower", False),
        ("the former leader", False),
        ("more than the state", True),
        ("other settings", True),
        ("a requested purge", True),
        ("little room", True),
    ],
)
@pytest.mark.thorough(unless="^a follower-False-kv$")
async def test_only_a_short_absence_costs_no_snapshot(machine, case, needs_snapshot, tmp_path, monkeypatch):
    monkeypatch.setattr(space, "MEASURE_PAUSE_SECONDS", 0.01)
    if case != "other settings":
        monkeypatch.setattr(space, "_DEFAULTS", Config(**SMALL))
    if case == "little room":
        monkeypatch.setattr(space, "fullest_disk", lambda folders: space.Disk(2**31, 2**40))
    async with in_folders(tmp_path, state_machine=machine, **SMALL) as cluster:
        await cluster.rafts["n1"].kv_put("large", bytes(300_000), timeout=30)
        await cluster.write(100)
        await eventually(
            lambda: all((each._services.space.latest.state_bytes or 0) > 300_000 for each in cluster.rafts.values())
        )
        absent = (await (cluster.leader() if case == "the former leader" else cluster.follower())).id
        await cluster.stop(absent)
        leader = await cluster.leader()
        last = leader.metrics().value.last_log_id.index
        for _ in range(20 if case == "more than the state" else 0):
            await leader.kv_put("other", bytes(50_000), timeout=30)
        await cluster.write(200)
        if case == "a requested purge":
            # A purge ends at the last finished snapshot.
            await eventually(lambda: leader.machine.durable or index_of(leader.metrics().value.snapshot) > last)
            leader.trigger().purge_log(last + 100)
        for raft in cluster.rafts.values():
            if needs_snapshot or raft is not leader:
                await eventually(lambda raft=raft: raft.metrics().value.purged.index > last)
        raft = await cluster.start(absent)
        await cluster.has_all_keys(absent)
        await cluster.write(100)
        assert raft._core.worker.has_installed == needs_snapshot
        await eventually(lambda: leader.metrics().value.purged.index > last)
