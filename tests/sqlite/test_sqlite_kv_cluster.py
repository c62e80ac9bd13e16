"""``sqlite:`` and ``sqlite-kv:`` under whole nodes: write, restart, install a snapshot, purge, find the same state."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from in_folders import InFolders
from kv_transactions import check_transactions

from raftkit_core import Node, Raft, ReadPolicy, SnapshotPolicy
from raftkit_core.errors import Compacted, Stopped, StoreLostWrites
from raftkit_core.types.kv import Delete, Get, ListKeys, Put
from raftkit_core.types.log_id import index_of

pytestmark = pytest.mark.slow

SETTINGS = {
    # Long timeouts, so that a busy machine does not cause an election.
    "storage_stall_timeout_ms": 60_000,
    "election_timeout_min_ms": 2_000,
    "election_timeout_max_ms": 3_000,
    "snapshot_policy": SnapshotPolicy.Never(),
    "max_in_snapshot_log_to_keep": 0,
    "purge_batch_size": 1,
}
WRITES = 30


def nodes(folder: Path, count: int = 1, **settings: Any) -> InFolders:
    adapters = {"storage": "sqlite:log.db", "state_machine": "sqlite-kv:kv.db"}
    return InFolders(folder, count, settings=SETTINGS | settings, **adapters)


async def stop_at_once(cluster: InFolders) -> None:
    for raft in cluster.rafts.values():
        raft.fail(Stopped("all stop at once"))  # no time for a leadership transfer
    await cluster.stop(*cluster.rafts)


async def digests_at(cluster: InFolders, index: int) -> set[tuple[int | None, str | None]]:
    found = set()
    for raft in cluster.rafts.values():
        await raft.wait(40).applied_index_at_least(index)
        status = await raft.status(digest=True)
        found.add((status.applied, status.digest))
    return found


def have_snapshot_files(folder: Path) -> set[str]:
    return {path.parent.parent.name for path in folder.glob("*/snapshots/*")}


async def last_index(raft: Raft) -> int:
    return index_of(await raft.ensure_linearizable(ReadPolicy.READ_INDEX))


@pytest.mark.thorough
async def test_three_nodes_restart_on_their_files_and_a_learner_gets_the_state_by_snapshot(tmp_path: Path) -> None:
    async with nodes(tmp_path, 3) as cluster:
        await cluster.start_all()
        leader = await cluster.initialize()
        await leader.client_write_many([Put(f"k{number:03}", b"v" * number) for number in range(300)])
        index = (await leader.write(Put("k000", b"last", if_revision=None))).log_id.index
        [before] = await digests_at(cluster, index)
        times = {raft.id: (await raft.status()).applied_time_ms for raft in cluster.rafts.values()}

        await stop_at_once(cluster)
        await cluster.start_all()
        for raft in cluster.rafts.values():
            status = await raft.status(digest=True)
            assert status.applied is not None
            assert status.applied >= index, "a durable machine stands where it stopped, before any leader speaks"
            assert status.applied_time_ms >= times[raft.id]
            assert raft.metrics().value.snapshot is None
        leader = await cluster.leader()
        assert (await cluster.rafts["n2"].read(Get("k000"))).value == b"last"
        assert len(await cluster.rafts["n3"].read(ListKeys("k"))) == 300
        [(applied, digest)] = await digests_at(cluster, await last_index(leader))
        assert digest == before[1]

        # Take a snapshot and purge the log up to it, so that a new learner can catch up only through the snapshot.
        leader = await cluster.leader()
        leader.trigger().snapshot()
        held = await leader.wait(40).metrics(lambda m: m.purged is not None and m.purged == m.snapshot, "a purge")
        assert held.last_applied is not None
        assert index_of(held.purged) <= held.last_applied.index
        await cluster.start("n4")
        await leader.add_learner("n4", Node(cluster.address("n4")), blocking=True)
        await leader.write(Put("after", b"snapshot"))
        [(applied, digest)] = await digests_at(cluster, await last_index(leader))
        n4 = cluster.rafts["n4"].metrics().value
        assert n4.snapshot is not None
        assert index_of(n4.purged) <= index_of(n4.last_applied)

        await cluster.stop("n4")
        await cluster.start("n4")
        status = await cluster.rafts["n4"].status(digest=True)
        assert (status.applied, status.digest) == (applied, digest)


@pytest.mark.claim("rule-durable-machine-gives")
async def test_a_durable_machine_writes_no_snapshot_until_a_learner_needs_one(tmp_path: Path) -> None:
    kept = 2 * WRITES  # all nodes catch up before each batch, so that no entry is purged before a slow voter has it
    policy = SnapshotPolicy.LogsSinceLast(20)
    async with nodes(tmp_path, 3, snapshot_policy=policy, max_in_snapshot_log_to_keep=kept) as cluster:
        await cluster.start_all()
        leader = await cluster.initialize()
        for _ in range(8):
            await leader.client_write_many([Put(f"k{number:03}", b"v" * number) for number in range(WRITES)])
            await digests_at(cluster, await last_index(leader))
        for raft in cluster.rafts.values():
            held = await raft.wait(40).metrics(lambda m: index_of(m.purged) > 100, "a purge by policy")
            assert held.snapshot is None, "the log goes behind what is applied, no file was written for that"
            assert index_of(held.purged) <= index_of(held.last_applied) - kept
        assert have_snapshot_files(tmp_path) == set()

        await stop_at_once(cluster)
        await cluster.start_all()
        leader = await cluster.leader()
        assert len(await leader.read(ListKeys("k"))) == WRITES, "a restart needs no snapshot"
        await cluster.start("n4")
        await leader.add_learner("n4", Node(cluster.address("n4")), blocking=True)
        await digests_at(cluster, await last_index(leader))
        assert have_snapshot_files(tmp_path) == {leader.id, "n4"}


@pytest.mark.thorough
async def test_cluster_time_comes_with_a_snapshot_and_stays_when_the_node_restarts(tmp_path: Path) -> None:
    async with nodes(tmp_path) as cluster:
        await cluster.start("n1")
        await cluster.start("n2")
        raft = await cluster.initialize()
        await raft.wait(40).current_leader("n1")
        await raft.write(Put("k", b"v"))
        await raft.add_learner("n2", Node(cluster.address("n2")), blocking=True)
        await cluster.stop("n2")
        behind = (await raft.status()).applied_time_ms
        # cluster time advances only with entries, in milliseconds
        while (await raft.status()).applied_time_ms <= behind:
            await raft.write(Put("k", b"v"))
        # purge the whole log: the learner may have received an earlier snapshot
        purged = raft.metrics().value.last_applied
        raft.trigger().snapshot()
        await raft.wait(40).metrics(lambda m: m.purged == m.snapshot == purged, "a purge")
        time_ms = (await raft.status()).applied_time_ms

        # Start n2 twice; nothing was written after the snapshot, so n2 can get the cluster time only from the snapshot.
        for _ in range(2):
            await cluster.start("n2")
            await cluster.rafts["n2"].wait(40).applied_index_at_least(index_of(purged))
            status = await cluster.rafts["n2"].status()
            assert (status.snapshot, status.applied, status.applied_time_ms) == (
                index_of(purged),
                index_of(purged),
                time_ms,
            )
            await cluster.stop("n2")


async def test_the_digest_in_the_status_of_a_busy_node_matches_its_applied_index(tmp_path: Path) -> None:
    async with nodes(tmp_path) as cluster:
        await cluster.start("n1")
        raft = await cluster.initialize()
        await (await cluster.leader()).write(Put("k", b"first"))
        digests: dict[int | None, str | None] = {}

        async def look() -> None:
            status = await raft.status(digest=True)
            assert status.digest is not None
            assert digests.setdefault(status.applied, status.digest) == status.digest

        writes: list[asyncio.Future[Any]] = []
        for number in range(30):
            writes.append(asyncio.ensure_future(raft.write(Put("k", b"%d" % number))))
            await asyncio.gather(look(), look())
        await asyncio.gather(*writes)
        await look()
        assert len(set(digests.values())) == len(digests)


async def test_a_state_without_its_log_is_refused_and_a_lost_state_is_rebuilt_from_the_log(tmp_path: Path) -> None:
    async with nodes(tmp_path) as cluster:
        await cluster.start("n1")
        raft = await cluster.initialize()
        index = (await raft.write(Put("a", b"1"))).log_id.index
        [(_, digest)] = await digests_at(cluster, index)
        await stop_at_once(cluster)

        for file in (tmp_path / "n1").glob("kv.db*"):
            file.rename(tmp_path / file.name)
        await cluster.start("n1")
        raft = await cluster.leader()
        assert (await raft.read(Get("a"))).value == b"1"
        [(_, rebuilt)] = await digests_at(cluster, index)
        assert rebuilt == digest
        await stop_at_once(cluster)

        for file in (tmp_path / "n1").glob("log.db*"):
            file.unlink()
        with pytest.raises(StoreLostWrites):
            await cluster.start("n1")


async def test_a_watch_sees_applied_changes_but_none_from_before_a_restart(tmp_path: Path) -> None:
    async with nodes(tmp_path) as cluster:
        await cluster.start("n1")
        raft = await cluster.initialize()
        watch = raft.watch()
        await raft.client_write_many([Put("a", b"1"), Put("a", b"2", if_revision=99), Delete("absent"), Delete("a")])
        events = [await anext(watch), await anext(watch)]
        assert [(event.key, event.value) for event in events] == [("a", b"1"), ("a", None)]
        last = events[-1].revision
        await cluster.stop("n1")
        await cluster.start("n1")
        raft = await cluster.leader()
        with pytest.raises(Compacted) as caught:
            raft.watch("", last)
        assert caught.value.oldest == last + 1
        watch = raft.watch("", last + 1)
        await raft.write(Put("b", b""))
        assert (await anext(watch)).key == "b"


@pytest.mark.parametrize("machine", ["kv", "sqlite-kv"])
async def test_transactions_behave_as_in_the_other_kv_machines(machine: str, tmp_path: Path) -> None:
    await check_transactions(machine, tmp_path)
