"""Replication to peers: request sizes, and slow, lossy and silent links."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest
from cluster_steps import ALL

from raftkit_core.config import Config, SnapshotPolicy
from raftkit_core.errors import PayloadTooLarge
from raftkit_core.network.disturbances import DROP
from raftkit_core.network.reply import Reply
from raftkit_core.testing import Simulation
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.entry import Entry
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Put
from raftkit_core.types.messages import AppendEntriesRequest, Busy

pytestmark = pytest.mark.virtual_time


@pytest.mark.slow
@pytest.mark.claim(
    "openraft-issue-216-stale-last-log-id", "openraft-issue-471-adding-learner-uses-uninit-leader-metrics"
)
async def test_one_entry_per_request_over_a_slow_network_reaches_all_nodes() -> None:
    config = Config(
        max_payload_entries=1, max_in_snapshot_log_to_keep=0, snapshot_policy=SnapshotPolicy.LogsSinceLast(100)
    )
    async with memory_cluster(3, ["n4", "n5"], config=config) as cluster:
        cluster.hub.latency = 0.005
        leader = await cluster.leader("n1", "n2", "n3")

        async def writer(name: str) -> None:
            for number in range(125):
                await leader.client_write(Put(f"{name}/{number}", b"v"))

        await asyncio.gather(*(writer(f"w{number}") for number in range(4)))
        await cluster.applied(leader.metrics().value.last_log_index or 0)
        assert {len(raft.machine) for raft in cluster.rafts.values()} == {500}  # type: ignore[arg-type]


@pytest.mark.claim("openraft-append-entries-partial-success")
async def test_entries_commit_as_soon_as_the_network_delivers_them() -> None:
    async with memory_cluster(2, config=Config(max_payload_entries=1, enable_elect=False)) as cluster:
        leader = await cluster.leader()
        base = leader.metrics().value.last_log_index or 0
        await cluster.applied(base)
        limit = base + 2

        def quota(_src: NodeId, _dst: NodeId, kind: str, message: Any) -> str | None:
            entries: list[Entry] = message.entries if kind == "append_entries" else []
            return DROP if entries and entries[-1].index > limit else None

        cluster.hub.pre_hook = quota
        pending = [leader.client_write_ff(Put(f"k{number}", b"v"), timeout=60) for number in range(5)]
        for _ in range(2):
            await asyncio.sleep(3)
            assert leader.metrics().value.applied_index == limit
            assert [write.done() for write in pending].count(True) == limit - base
            limit += 1
        cluster.hub.pre_hook = None
        await asyncio.gather(*pending)


@pytest.mark.claim("api-payloadtoolarge-entries-hint", "openraft-append-entries-too-large")
async def test_requests_respect_the_peer_s_entry_limit() -> None:
    async with memory_cluster(1) as cluster:
        leader = cluster.raft("n1")
        for number in range(12):
            await leader.client_write(Put(f"k{number}", b"v"))
        sizes: list[int] = []
        refused = 0

        def one_at_a_time(_src: NodeId, dst: NodeId, kind: str, message: Any) -> None:
            nonlocal refused
            if kind != "append_entries" or dst != "n2":
                return
            if len(message.entries) > 1:
                refused += 1
                raise PayloadTooLarge(f"{len(message.entries)} entries are too many", entries_hint=1)
            sizes.append(len(message.entries))

        cluster.hub.pre_hook = one_at_a_time
        await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"))
        await cluster.applied(leader.metrics().value.last_log_index or 0, timeout=3)
        assert sizes.count(1) == 15
        assert refused <= 4, "a hint is remembered for a while"


@pytest.mark.slow
@pytest.mark.claim("threat-N17")
async def test_a_follower_behind_a_link_that_drops_large_messages_catches_up() -> None:
    async with memory_cluster(3, config=Config()) as cluster:
        leader = await cluster.leader()
        behind = next(name for name in cluster.rafts if name != leader.id)
        sizes: list[int] = []

        def swallow(_src: str, dst: str, kind: str, message: object) -> str | None:
            entries = getattr(message, "entries", None)
            if dst != behind or not entries:
                return None
            sizes.append(len(entries))
            return DROP if len(entries) > 4 else None

        cluster.hub.pre_hook = lambda _src, dst, kind, _message: (
            DROP if dst == behind and kind == "append_entries" else None
        )
        await asyncio.gather(*(leader.write(Put(f"k{number}", b"x")) for number in range(200)))
        last = leader.metrics().value.last_log_index
        cluster.hub.pre_hook = swallow  # type: ignore[assignment]
        await asyncio.wait_for(cluster.applied(last or 0, behind), 60)
        assert max(sizes) > 4 >= min(sizes)
        assert leader.metrics().value.current_leader == leader.id


@pytest.mark.slow
async def test_commits_go_on_if_two_writes_of_a_follower_exceed_the_timeout_of_an_append() -> None:
    """Under steady load, a retry with the newest entries waits for the write in progress, and then for its own."""
    async with Simulation(seed=1, config=Config(heartbeat_interval_ms=200)) as sim:
        leader = await sim.settle()
        dead, slow = (node for node in sim.ids if node != leader)
        sim.crash(dead)
        sim.disk(slow).at_once = 0.0
        sim.disk(slow).latency = (1.78, 1.78)
        committed_at = [sim.now]

        async def write() -> None:
            await sim.write(Put("k", b"v"), node=leader, timeout=60)
            committed_at.append(sim.now)

        async with asyncio.TaskGroup() as writers:
            for _ in range(300):
                writers.create_task(write())
                await asyncio.sleep(0.1)
        assert max(later - earlier for earlier, later in pairwise(committed_at)) < 10


@pytest.mark.claim("api-heartbeat-interval", "openraft-large-heartbeat")
async def test_replication_does_not_wait_for_heartbeats() -> None:
    config = Config(
        heartbeat_interval_ms=10_000,
        leader_lease_ms=20_000,
        election_timeout_min_ms=20_000,
        election_timeout_max_ms=30_000,
        max_payload_entries=2,
    )
    async with memory_cluster(1, ["n2"], config=config) as cluster:
        leader = cluster.raft("n1")
        await leader.client_write_many([Put(f"k{number}", b"v") for number in range(50)])
        await cluster.applied(leader.metrics().value.last_log_index or 0, timeout=3)


@pytest.mark.claim("api-backoff", "api-unreachable", "openraft-append-entries-backoff", "openraft-issue-1723-back")
async def test_retries_to_an_unreachable_peer_back_off() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        lost = next(node_id for node_id in ALL if node_id != leader.id)
        cluster.hub.isolate(lost, silent=False)
        await leader.client_write(Put("a", b"1"))
        before = cluster.hub.counts["append_entries"]
        await asyncio.sleep(10)
        assert 5 <= cluster.hub.counts["append_entries"] - before <= 30
        cluster.hub.heal()
        await cluster.applied(leader.metrics().value.last_log_index or 0, timeout=2)
        assert (await leader.status()).replication is not None


@pytest.mark.claim("api-runtime-config", "api-enable-heartbeat", "openraft-enable-heartbeat")
async def test_heartbeats_can_be_switched_off_and_on() -> None:
    async with memory_cluster(3, config=Config(enable_elect=False)) as cluster:
        leader = await cluster.leader()
        index = leader.metrics().value.last_log_index
        leader.runtime_config().heartbeat(False)
        await asyncio.sleep(0.2)
        before = cluster.hub.counts["heartbeat"]
        await asyncio.sleep(0.2)
        assert cluster.hub.counts["heartbeat"] == before
        leader.runtime_config().heartbeat(True)
        await asyncio.sleep(0.5)
        assert cluster.hub.counts["heartbeat"] >= before + 6
        assert leader.metrics().value.last_log_index == index


async def test_a_follower_that_was_busy_once_is_asked_again_without_a_new_write() -> None:
    """Regression test: the leader used to send no further probe after a follower had answered one with ``Busy``."""
    async with Simulation(seed=1, nodes=3) as sim:
        leader = await sim.settle()
        follower = next(node for node in sim.ids if node != leader)
        raft = sim.raft(follower)
        take = raft._service.append_entries
        refused: list[AppendEntriesRequest] = []

        def busy_once(request: AppendEntriesRequest, peer: Any) -> Any:
            if refused or not request.entries:
                return take(request, peer)
            refused.append(request)
            answer: Reply[Any] = Reply()
            answer.set_result(Busy(raft.store_id))
            return answer

        raft._service.append_entries = busy_once  # type: ignore[method-assign]
        await sim.client().put("a", "1", node=leader)
        await sim.run_for(0.01)  # the other follower may have answered first
        assert refused
        await sim.settle(timeout=5)
        assert sim.raft(follower).metrics().value.last_applied == sim.raft(leader).metrics().value.last_applied
        sim.check()
