"""Metrics, and waiting for them."""

import asyncio
from typing import Any

import pytest
from cluster_steps import ALL, write_together

from raftkit_core.errors import StorageFull, WaitTimeout
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.runtime.metrics import Watch
from raftkit_core.state_machine.interface import ApplyBatch
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Put
from raftkit_core.types.metrics import ServerState

pytestmark = pytest.mark.virtual_time


@pytest.mark.claim("api-replication", "openraft-leader-metrics")
async def test_only_the_leader_reports_replication_for_each_member() -> None:
    async with memory_cluster(3, ["n4"]) as cluster:
        leader = await cluster.leader("n1", "n2", "n3")
        index = (await leader.client_write(Put("a", b"1"))).log_id
        await leader.wait(5).metrics(
            lambda m: m.replication is not None and all(peer.matching == index for peer in m.replication.values()),
            "everything replicated",
        )
        replication = leader.metrics().value.replication
        assert replication is not None
        assert set(replication) == {"n1", "n2", "n3", "n4"} - {leader.id}
        target = next(node_id for node_id in ALL if node_id != leader.id)
        await leader.transfer_leader(target)
        assert leader.metrics().value.replication is None
        assert cluster.raft(target).metrics().value.replication is not None


@pytest.mark.claim("api-millis-since-quorum", "openraft-leader-last-ack")
async def test_the_time_since_the_last_quorum_response_grows_in_silence() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await asyncio.sleep(0.5)
        fresh = leader.metrics().value.millis_since_quorum_ack
        assert fresh is not None
        assert fresh <= 130
        for node_id in ALL:
            if node_id != leader.id:
                cluster.hub.isolate(node_id)
        await asyncio.sleep(0.45)
        stale = leader.metrics().value.millis_since_quorum_ack
        assert stale is not None
        assert stale >= 400
        cluster.hub.heal()
        leader.trigger().heartbeat()
        await asyncio.sleep(0.02)
        assert (leader.metrics().value.millis_since_quorum_ack or 0) < 100


@pytest.mark.claim("openraft-leader-last-ack-2")
async def test_a_single_voter_reports_no_time_since_the_last_quorum_response() -> None:
    async with memory_cluster(1) as cluster:
        for _ in range(3):
            assert cluster.raft("n1").metrics().value.millis_since_quorum_ack == 0
            await asyncio.sleep(0.5)


@pytest.mark.claim("api-last-applied", "openraft-metrics-state-machine-consistency")
async def test_the_applied_index_is_never_ahead_of_the_state_machine() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        for number in range(20):
            index = (await leader.client_write(Put(f"k{number}", b"v"))).log_id.index
            for node_id in ALL:
                await cluster.raft(node_id).wait(5).applied_index_at_least(index)
                assert len(cluster.raft(node_id).machine) == number + 1  # type: ignore[arg-type]


@pytest.mark.claim("openraft-single-node", "openraft-total-order-apply")
async def test_every_entry_is_applied_once_and_in_order() -> None:
    seen: list[int] = []
    written: list[int] = []

    class Recording(KvStateMachine):
        def apply(self, batch: ApplyBatch) -> Any:
            seen.append(batch.last_log_id.index)
            written.extend(entry.log_id.index for entry in batch.entries)
            return super().apply(batch)

    async with memory_cluster(1, machine=Recording) as cluster:
        for round_ in range(10):
            last = (await write_together(cluster.raft("n1"), 1000, f"{round_}/")).index
        assert [entry.index for entry in cluster.log("n1")] == list(range(last + 1))
    assert len(written) == 10_000
    assert written == sorted(set(written))
    assert seen == sorted(set(seen))


@pytest.mark.claim(
    "api-metrics-data-metrics",
    "api-last-log-index",
    "api-raftdatametrics-raftservermetrics",
    "openraft-server-metrics-and-data-metrics",
)
async def test_writes_change_the_data_metrics_and_not_the_server_metrics() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        data, server = raft.data_metrics().value, raft.server_metrics().value
        await raft.client_write(Put("a", b"1"))
        assert raft.data_metrics().value != data
        assert raft.server_metrics().value == server


@pytest.mark.claim("api-metrics-data-metrics", "api-publication", "openraft-watchers-progress-log")
async def test_iterating_metrics_yields_the_current_value_and_later_ones() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        seen: list[int | None] = []

        async def watch() -> None:
            async for metrics in raft.metrics():
                seen.append(metrics.applied_index)
                if metrics.applied_index == 3:
                    return

        watcher = asyncio.ensure_future(watch())
        await asyncio.sleep(0)
        await raft.client_write(Put("a", b"1"))
        await raft.client_write(Put("b", b"1"))
        await watcher
        assert (seen[0], seen[-1]) == (1, 3)


async def test_a_busy_watcher_still_gets_the_fatal_error() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        seen = []
        async for value in raft.metrics():
            seen.append(value.fatal)
            if len(seen) == 1:
                raft.fail(StorageFull("no room", subject="log", verb="write"))
                await asyncio.sleep(1)  # the watch is closed meanwhile
    assert seen[0] is None
    assert "no room" in (seen[-1] or "")


async def test_a_busy_watcher_gets_the_latest_value_next() -> None:
    numbers = [1]
    watch = Watch(lambda: numbers[-1])
    seen = []
    async for value in watch:
        seen.append(value)
        if len(seen) == 2:
            break
        numbers.append(2)
        watch.publish()  # no task is waiting at this moment, and this is the last publish
    assert seen == [1, 2]


@pytest.mark.claim("api-exit")
async def test_iterating_metrics_ends_when_the_node_has_stopped() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")

        async def watch() -> list[ServerState]:
            return [metrics.state async for metrics in raft.metrics()]

        watcher = asyncio.ensure_future(watch())
        await asyncio.sleep(0.1)
        await raft.shutdown()
        assert (await watcher)[-1] is ServerState.SHUTDOWN


@pytest.mark.claim(
    "api-wait-timeout",
    "api-vote",
    "api-vote-current-leader",
    "api-timeout-latest-metrics",
    "api-predicate-before-deadline",
    "api-waiterror",
    "openraft-metrics-wait",
    "openraft-watchers-progress-log",
)
async def test_a_wait_that_times_out_reports_the_latest_metrics() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        with pytest.raises(WaitTimeout, match=r"n1 leader term 1"):
            await raft.wait(0.5).log_index_at_least(1000)
        waiting = raft.wait(0.0)  # a condition that already holds is met even with a timeout of 0
        for condition in (
            waiting.current_leader("n1"),
            waiting.state(ServerState.LEADER),
            waiting.log_index(1),
            waiting.applied_index(1),
            waiting.voter_ids(["n1"]),
            waiting.snapshot(None),
            waiting.purged(None),
            waiting.vote(raft.metrics().value.vote),
        ):
            assert (await condition).id == "n1"
