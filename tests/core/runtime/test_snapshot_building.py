"""When snapshots are built, what they contain, and how much of the log is purged."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from cluster_steps import EAGER, ON_REQUEST, last_index, snapshot, write, write_together

from raftkit_core.config import Config, SnapshotPolicy
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.state_machine.interface import ApplyBatch
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Get, Put

pytestmark = pytest.mark.virtual_time


class HeldSnapshots(KvStateMachine):
    """Takes its snapshot view at once, and yields the bytes only when ``gate`` is open."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = asyncio.Event()
        self.gate.set()

    def snapshot(self) -> AsyncIterator[bytes]:
        return self._later(super().snapshot())

    async def _later(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        await self.gate.wait()
        async for chunk in chunks:
            yield chunk


@pytest.mark.claim("api-max-snapshot-log", "api-snapshot-purged", "openraft-purged", "openraft-build-snapshot")
async def test_the_policy_builds_snapshots_and_keeps_the_configured_part_of_the_log() -> None:
    async with memory_cluster(1, config=EAGER) as cluster:
        raft = cluster.raft("n1")
        await write(raft, 60)
        metrics = await raft.wait(5).metrics(lambda m: m.purged is not None, "a purge")
        assert metrics.snapshot is not None
        assert metrics.purged is not None
        assert metrics.snapshot.index - metrics.purged.index == 2
        assert cluster.disk("n1").last_purged == metrics.purged
        assert cluster.log("n1")[0].index == metrics.purged.index + 1


@pytest.mark.claim("api-get-snapshot", "api-snapshot-policy", "openraft-get-snapshot", "openraft-snapshot-policy-never")
async def test_with_policy_never_a_snapshot_is_built_only_on_request() -> None:
    async with memory_cluster(1, config=ON_REQUEST) as cluster:
        raft = cluster.raft("n1")
        await raft.client_write_many([Put(f"k{number}", b"v") for number in range(6000)])
        await asyncio.sleep(3)
        assert raft.metrics().value.snapshot is None
        assert await raft.get_snapshot() is None
        await snapshot(raft)
        held = await raft.get_snapshot()
        assert held is not None
        assert held.meta.last_log_id == raft.metrics().value.last_applied
        await held.close()


@pytest.mark.claim("api-trigger", "openraft-trigger-snapshot")
async def test_followers_build_snapshots_on_request() -> None:
    async with memory_cluster(3, config=ON_REQUEST) as cluster:
        leader = await cluster.leader()
        index = await write(leader, 5)
        await cluster.applied(index)
        for node_id in ("n1", "n2", "n3"):
            await snapshot(cluster.raft(node_id))
        one, two, three = [cluster.raft(node_id).metrics().value.snapshot for node_id in ("n1", "n2", "n3")]
        assert one == two == three


@pytest.mark.claim("openraft-issue-1829-snapshot")
async def test_a_snapshot_requested_during_a_build_is_built_next() -> None:
    machine = HeldSnapshots()
    async with memory_cluster(1, config=ON_REQUEST, machine=lambda: machine) as cluster:
        raft = cluster.raft("n1")
        await write(raft, 5)
        machine.gate.clear()
        raft.trigger().snapshot()
        await asyncio.sleep(0.1)
        index = await write(raft, 5, "more")
        raft.trigger().snapshot()
        machine.gate.set()
        await raft.wait(5).metrics(lambda m: m.snapshot is not None and m.snapshot.index == index, "the second one")


async def test_two_requests_at_the_same_log_id_build_one_snapshot() -> None:
    builds = 0

    class Counting(KvStateMachine):
        def snapshot(self) -> Any:
            nonlocal builds
            builds += 1
            return super().snapshot()

    async with memory_cluster(1, config=ON_REQUEST, machine=Counting) as cluster:
        raft = cluster.raft("n1")
        done = await raft.client_write(Put("a", b"1"))
        for _ in range(3):
            raft.trigger().snapshot()
        await raft.wait(5).snapshot(done.log_id)
        raft.trigger().snapshot()
        await asyncio.sleep(0.2)
        assert builds == 1


@pytest.mark.claim("api-trigger", "openraft-trigger-purge-log")
async def test_a_triggered_purge_stops_at_the_snapshot() -> None:
    config = Config(snapshot_policy=SnapshotPolicy.Never(), max_in_snapshot_log_to_keep=1000)
    async with memory_cluster(1, config=config) as cluster:
        raft = cluster.raft("n1")
        raft.trigger().purge_log(10**9)
        await asyncio.sleep(0.1)
        assert raft.metrics().value.purged is None
        done = await raft.client_write(Put("a", b"1"))
        raft.trigger().snapshot()
        await raft.wait(5).snapshot(done.log_id)
        await raft.client_write(Put("b", b"1"))
        for upto in (10**9, -5, 0):
            raft.trigger().purge_log(upto)
        await raft.wait(5).purged(done.log_id)
        assert (await raft.client_write(Put("c", b"1"))).log_id.index == done.log_id.index + 2


@pytest.mark.claim("openraft-replication-does-not-block-purge")
async def test_isolated_learners_do_not_delay_purging() -> None:
    async with memory_cluster(1, ["n2", "n3"], config=EAGER) as cluster:
        for node_id in ("n2", "n3"):
            cluster.hub.isolate(node_id)
        await write(cluster.raft("n1"), 120)
        await asyncio.sleep(3)
        assert len(cluster.log("n1")) <= 52 + 2


@pytest.mark.claim(
    "api-get-snapshot-builder",
    "openraft-building-snapshot-does-not-block-append",
    "openraft-building-snapshot-does-not-block-apply",
)
async def test_writes_are_applied_while_a_snapshot_is_built() -> None:
    machine = HeldSnapshots()
    async with memory_cluster(1, config=ON_REQUEST, machine=lambda: machine) as cluster:
        raft = cluster.raft("n1")
        before = await write(raft, 5)
        machine.gate.clear()
        raft.trigger().snapshot()
        await asyncio.sleep(0.1)
        started = asyncio.get_running_loop().time()
        await write(raft, 50, "meanwhile")
        assert asyncio.get_running_loop().time() - started < 0.5
        assert raft.metrics().value.snapshot is None
        machine.gate.set()
        metrics = await raft.wait(5).metrics(lambda m: m.snapshot is not None, "the snapshot")
        assert metrics.snapshot is not None
        assert metrics.snapshot.index == before, "of the moment it was asked for"
        raft = await cluster.restart("n1")


@pytest.mark.slow
@pytest.mark.claim("rule-client-result-leaves")
async def test_a_slow_state_machine_keeps_writes_and_snapshots_in_order() -> None:
    class Slow(KvStateMachine):
        async def _later(self, batch: ApplyBatch) -> Any:
            await asyncio.sleep(0.2)
            return super().apply(batch)

        def apply(self, batch: ApplyBatch) -> Any:
            return self._later(batch)

    async with memory_cluster(3, config=ON_REQUEST, machine=Slow) as cluster:
        leader = await cluster.leader()
        writes = [asyncio.ensure_future(leader.client_write(Put(f"k{number}", b"v"))) for number in range(20)]
        await asyncio.sleep(0.1)
        leader.trigger().snapshot()
        results = await asyncio.gather(*writes)
        assert [result.log_id.index for result in results] == sorted(result.log_id.index for result in results)
        snapshot_at = (await leader.wait(5).metrics(lambda m: m.snapshot is not None, "it")).snapshot
        assert snapshot_at is not None
        raft = await cluster.restart(leader.id)
        await cluster.leader()
        await cluster.applied(results[-1].log_id.index)
        assert raft.machine.query(Get("k19")) is not None


async def test_a_lagging_state_machine_is_not_snapshotted_repeatedly() -> None:
    gate = asyncio.Event()
    gate.set()
    views: list[int] = []

    class Lagging(KvStateMachine):
        def apply(self, batch: ApplyBatch) -> Any:
            return self._later(batch)

        async def _later(self, batch: ApplyBatch) -> Any:
            await gate.wait()
            return super().apply(batch)

        def snapshot(self) -> AsyncIterator[bytes]:
            views.append(len(self))
            return super().snapshot()

    config = Config(snapshot_policy=SnapshotPolicy.LogsSinceLast(10))
    async with memory_cluster(1, config=config, machine=Lagging) as cluster:
        raft = cluster.raft("n1")
        await write(raft, 12)
        gate.clear()
        pending = [raft.client_write_ff(Put(f"more{number}", b"v"), timeout=60) for number in range(60)]
        await asyncio.sleep(5)
        assert len(views) <= 3, f"{len(views)} snapshots of one state"
        gate.set()
        await asyncio.gather(*pending)
        await raft.wait(5).metrics(
            lambda m: m.snapshot is not None and (m.applied_index or 0) - m.snapshot.index < 10, "a newer snapshot"
        )


@pytest.mark.slow
@pytest.mark.claim("openraft-state-machine-apply-membership")
async def test_a_snapshot_holds_the_last_applied_membership() -> None:
    async with memory_cluster(3, ["n4", "n5"]) as cluster:
        leader = await cluster.leader()
        await cluster.applied(last_index(leader))
        for raft in cluster.rafts.values():
            raft.trigger().snapshot()
            await raft.wait(5).metrics(lambda m: m.snapshot is not None, "a snapshot")
            held = await raft.get_snapshot()
            assert held is not None
            assert held.meta.membership == raft.metrics().value.committed_membership
            assert held.meta.membership.membership.learner_ids == ("n4", "n5")
            await held.close()


@pytest.mark.claim("openraft-snapshot-uses-prev-snap-membership")
async def test_two_snapshots_in_a_row_keep_the_membership() -> None:
    async with memory_cluster(1, ["n2"], config=ON_REQUEST) as cluster:
        leader = cluster.raft("n1")
        expected = leader.metrics().value.membership
        for round_ in range(2):
            last = await write_together(leader, 10, f"{round_}/")
            await snapshot(leader)
            await leader.wait(5).purged(last)
            held = await leader.get_snapshot()
            assert held is not None
            assert held.meta.membership == expected
            await held.close()
        leader = await cluster.restart("n1")
        await leader.wait(5).current_leader("n1")
        assert leader.metrics().value.membership == expected
