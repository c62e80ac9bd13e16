"""Peers that need purged entries get a snapshot, and then the log after it."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from cluster_steps import EAGER, ON_REQUEST, snapshot, write, write_together
from msgspec.structs import replace

from raftkit_core.config import Config, SnapshotPolicy
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.disturbances import DROP
from raftkit_core.network.lanes import LaneNetwork
from raftkit_core.storage.interface import SnapshotSink
from raftkit_core.storage.memory import MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.inside import Inside
from raftkit_core.types.entry import BLANK, MEMBERSHIP, Entry, encode_membership
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import Membership
from raftkit_core.types.messages import AppendEntriesRequest, Success
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import LeaderId, Vote

pytestmark = pytest.mark.virtual_time

KEEP_TWO = Config(snapshot_policy=SnapshotPolicy.Never(), max_in_snapshot_log_to_keep=2, purge_batch_size=1)


class HeldRestores(KvStateMachine):
    """Restores only when ``gate`` is open."""

    gate: asyncio.Event

    async def restore(self, meta: SnapshotMeta, chunks: AsyncIterator[bytes]) -> None:
        await self.gate.wait()
        await super().restore(meta, chunks)


@pytest.mark.slow
@pytest.mark.claim(
    "openraft-build-snapshot",
    "openraft-snapshot-when-lacking-log",
    "openraft-after-snapshot-add-learner-and-request-a-log",
    "openraft-snapshot-chunk-size",
)
@pytest.mark.parametrize("chunk_bytes", [10, 1024 * 1024])
async def test_a_new_node_gets_a_snapshot_and_the_log_after_it(chunk_bytes: int) -> None:
    config = Config(
        snapshot_policy=SnapshotPolicy.LogsSinceLast(20),
        max_in_snapshot_log_to_keep=0,
        purge_batch_size=1,
        snapshot_chunk_bytes=chunk_bytes,
    )
    async with memory_cluster(1, config=config) as cluster:
        leader = cluster.raft("n1")
        for number in range(30):
            await leader.client_write(Put(f"k{number}", b"v"))
        await leader.wait(5).metrics(lambda m: m.purged is not None and m.purged == m.snapshot, "a purge")
        at = leader.metrics().value.snapshot
        await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"))
        last = (await leader.client_write(Put("more", b"v"))).log_id
        await cluster.applied(last.index)
        node = cluster.raft("n2").metrics().value
        assert node.purged == at
        assert len(cluster.log("n2")) == last.index - index_of(at)
        assert cluster.raft("n2").machine.digest() == leader.machine.digest()


async def test_a_snapshot_is_sent_in_chunks_of_the_configured_size(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    install = LaneNetwork.install_snapshot

    async def noting(network: LaneNetwork, request: Any, source: Any, timeout: float) -> Any:
        sizes.extend([len(chunk) async for chunk in source.open()])
        return await install(network, request, source, timeout)

    monkeypatch.setattr(LaneNetwork, "install_snapshot", noting)
    async with memory_cluster(1, config=replace(ON_REQUEST, snapshot_chunk_bytes=100)) as cluster:
        leader = cluster.raft("n1")
        index = await write(leader, 20)
        await snapshot(leader)
        await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"))
        await cluster.applied(index)
    assert max(sizes) == 100


@pytest.mark.slow
@pytest.mark.claim("openraft-snapshot-line-rate-to-snapshot")
async def test_a_lagging_follower_catches_up_by_a_snapshot() -> None:
    async with memory_cluster(3, config=EAGER) as cluster:
        leader = await cluster.leader()
        lagging = next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id)
        cluster.hub.isolate(lagging)
        index = await write(leader, 200)
        cluster.hub.heal()
        await cluster.applied(index)
        assert cluster.raft(lagging).machine.digest() == leader.machine.digest()
        await leader.client_write(Put("after", b"v"))
        replication = leader.metrics().value.replication
        assert replication is not None
        await leader.wait(5).metrics(
            lambda m: m.replication is not None and m.replication[lagging].state == "pipeline", "the log again"
        )


async def test_a_leader_with_an_empty_log_can_add_a_node() -> None:
    async with memory_cluster(1, config=ON_REQUEST) as cluster:
        leader = cluster.raft("n1")
        await write(leader, 20)
        await snapshot(leader)
        await leader.wait(5).metrics(lambda m: m.purged == m.last_log_id, "an empty log")
        await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"))
        await cluster.applied(leader.metrics().value.last_log_index or 0)
        assert cluster.raft("n2").machine.query(Get("k19")).value == b"v"


@pytest.mark.claim("openraft-purge-in-snapshot-logs", "openraft-snapshot-line-rate-to-snapshot")
async def test_an_isolated_learner_gets_the_latest_snapshot() -> None:
    async with memory_cluster(1, ["n2"], config=KEEP_TWO) as cluster:
        leader = cluster.raft("n1")
        for round_ in range(2):
            last = await write_together(leader, 10, f"{round_}/")
            await snapshot(leader)
            await leader.wait(5).purged(LogId(last.leader_id, last.index - 2))
            assert [entry.index for entry in cluster.log("n1")] == [last.index - 1, last.index]
            cluster.hub.isolate("n2")
        cluster.hub.heal()
        await cluster.applied(last.index)
        await cluster.raft("n2").wait(2).snapshot(last)
        assert cluster.log("n2") == []
        more = await write_together(leader, 1, "more")
        await cluster.applied(more.index)
        assert [entry.index for entry in cluster.log("n2")] == [more.index]


@pytest.mark.claim("openraft-snapshot-overrides-membership", "openraft-snapshot-delete-conflict-logs")
async def test_an_install_replaces_conflicting_entries_and_their_membership() -> None:
    async with memory_cluster(1, ["n2"], config=ON_REQUEST) as cluster:
        leader = cluster.raft("n1")
        members = leader.metrics().value.membership.membership
        last = await write_together(leader, 10)
        await cluster.applied(last.index)
        cluster.hub.isolate("n2")
        foreign = Membership.of([["n1", "n2", "n3"]], {**members.nodes, **cluster.members("n3")})
        vote = leader.metrics().value.vote
        at = [LogId(vote.leader_id, last.index + number) for number in range(1, 12)]
        lost = [
            Entry(at[0], 0, MEMBERSHIP, encode_membership(foreign)),
            *(Entry(later, 0, BLANK, b"") for later in at[1:]),
        ]
        node = cluster.raft("n2")
        request = AppendEntriesRequest(vote, last, lost, last, 500)
        assert isinstance(await node.append_entries(request, PeerIdentity("n1", leader.store_id)), Success)
        assert node.metrics().value.membership.membership == foreign
        await cluster.kill("n1")
        leader = await cluster.start("n1")
        await leader.wait(5).current_leader("n1")
        covered = await write_together(leader, 20, "new")
        await snapshot(leader)
        await leader.wait(5).purged(covered)
        cluster.hub.heal()
        more = await write_together(leader, 1, "more")
        await cluster.applied(more.index)
        metrics = cluster.raft("n2").metrics().value
        assert metrics.membership == metrics.committed_membership == leader.metrics().value.membership
        assert metrics.membership.membership == members
        assert cluster.log("n2") == cluster.log("n1")


@pytest.mark.claim("openraft-build-snapshot")
async def test_an_append_below_the_purged_entries_succeeds() -> None:
    async with memory_cluster(1, ["n2"], config=KEEP_TWO) as cluster:
        leader = cluster.raft("n1")
        first = cluster.log("n1")[1].log_id
        last = await write_together(leader, 20)
        await cluster.applied(last.index)
        await snapshot(cluster.raft("n2"))
        await cluster.raft("n2").wait(5).metrics(lambda m: m.purged is not None, "a purge")
        again = AppendEntriesRequest(leader.metrics().value.vote, first, [], None, 500)
        answer = await cluster.raft("n2").append_entries(again, PeerIdentity("n1", leader.store_id))
        assert isinstance(answer, Success)


@pytest.mark.claim("openraft-snapshot-refused-machine")
async def test_a_state_machine_that_cannot_restore_stops_its_node_only() -> None:
    class Refusing(KvStateMachine):
        async def restore(self, meta: SnapshotMeta, chunks: AsyncIterator[bytes]) -> None:
            raise ValueError("this is not for me")

    async with memory_cluster(1, config=ON_REQUEST, machine=Refusing) as cluster:
        leader = cluster.raft("n1")
        last = await write_together(leader, 10)
        await snapshot(leader)
        await leader.wait(5).purged(last)
        node = await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"), blocking=False)
        await cluster.eventually(lambda: node.fatal, "the node says why it stopped")
        assert "this is not for me" in str(node.fatal)
        await leader.client_write(Put("a", b"1"))


@pytest.mark.slow
@pytest.mark.claim("api-install-snapshot-chunk", "openraft-begin-receiving-snapshot", "openraft-api-install-snapshot")
async def test_a_broken_transfer_resumes_where_it_stopped() -> None:
    offsets: list[int] = []

    class SlowDisk(MemorySnapshotStorage):
        """Takes 10 ms for every chunk."""

        async def sink(self, snapshot_id: str, *, resume: bool = False) -> SnapshotSink:
            sink = await super().sink(snapshot_id, resume=resume)
            write_now = sink.write

            async def write_slowly(chunk: bytes) -> None:
                await asyncio.sleep(0.01)
                await write_now(chunk)

            sink.write = write_slowly  # type: ignore[method-assign]
            return sink

    async with memory_cluster(1, config=ON_REQUEST, snapshots=SlowDisk) as cluster:
        leader = cluster.raft("n1")
        await write(leader, 12, size=900_000)
        await snapshot(leader)
        await leader.wait(5).metrics(lambda m: m.purged == m.last_log_id, "an empty log")
        await cluster.start("n2")

        def look(_src: NodeId, _dst: NodeId, kind: str, _message: Any) -> None:
            if kind == "snapshot_offset":
                kept = cluster.disk("n2").kept
                offsets.append(0 if kept is None else len(kept[1]))

        cluster.hub.pre_hook = look
        adding = asyncio.ensure_future(leader.add_learner("n2", cluster.address("n2")))
        await cluster.eventually(lambda: offsets, "the transfer to begin")
        await asyncio.sleep(0.025)
        cluster.hub.cut("n1", "n2", silent=False)
        await asyncio.sleep(0.3)
        cluster.hub.heal()
        await adding
        assert cluster.raft("n2").machine.digest() == leader.machine.digest()
        assert offsets[0] == 0
        assert any(offset > 0 for offset in offsets[1:]), offsets


@pytest.mark.slow
@pytest.mark.claim("api-chunked-sender")
async def test_transfers_to_an_unreachable_node_back_off_and_restart_with_the_newest_snapshot() -> None:
    async with memory_cluster(1, ["n2"], config=EAGER) as cluster:
        leader = cluster.raft("n1")
        cluster.hub.isolate("n2")
        await write(leader, 120)
        await asyncio.sleep(30)
        assert cluster.hub.counts["snapshot_offset"] < 60, "it backs off"
        first = leader.metrics().value.snapshot
        await write(leader, 60, "later")
        assert leader.metrics().value.snapshot != first
        newest = leader.metrics().value.snapshot
        cluster.hub.heal()
        await cluster.applied(leader.metrics().value.last_log_index or 0)
        assert cluster.raft("n2").metrics().value.snapshot == newest


@pytest.mark.slow
@pytest.mark.claim("openraft-issue-808-snapshot-to-unreachable-node-should-not-block")
async def test_a_membership_change_does_not_wait_for_a_running_transfer() -> None:
    async with memory_cluster(1, config=ON_REQUEST) as cluster:
        leader = cluster.raft("n1")
        await write(leader, 5, size=900_000)
        await snapshot(leader)
        await cluster.start("n2")
        adding = asyncio.ensure_future(leader.add_learner("n2", cluster.address("n2"), timeout=3))
        await cluster.eventually(lambda: cluster.hub.counts["snapshot_offset"], "the transfer to begin")
        cluster.hub.isolate("n2")
        started = asyncio.get_running_loop().time()
        await leader.change_membership(["n1"], retain=True)
        assert asyncio.get_running_loop().time() - started < 1
        cluster.hub.heal()
        await asyncio.wait([adding])
        adding.exception()


@pytest.mark.slow
@pytest.mark.claim("rule-between-appends-busy")
async def test_an_installing_node_answers_heartbeats_and_reports_busy_to_appends() -> None:
    HeldRestores.gate = asyncio.Event()
    HeldRestores.gate.set()
    async with memory_cluster(3, config=EAGER, machine=HeldRestores) as cluster:
        leader = await cluster.leader()
        lagging = next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id)
        cluster.hub.isolate(lagging)
        index = await write(leader, 200)
        await leader.wait(10).metrics(lambda m: m.purged is not None and m.purged.index > 100, "a purge")
        HeldRestores.gate.clear()
        cluster.hub.heal()
        await cluster.eventually(lambda: Inside(cluster.raft(lagging)).engine.is_installing, "the install to begin")
        term = leader.metrics().value.current_term
        appends = cluster.hub.counts["append_entries"]
        for _ in range(30):
            await leader.client_write(Put("meanwhile", b"v"))
            await asyncio.sleep(0.1)
        spent = cluster.hub.counts["append_entries"] - appends
        assert spent < 30 + 40, f"a busy peer is left alone for a while, not asked {spent} times"
        contact = leader.metrics().value.replication
        assert contact is not None
        assert (contact[lagging].last_contact_ms or 0) <= 300, "its heartbeats are answered"
        assert cluster.raft(lagging).metrics().value.state is ServerState.FOLLOWER
        HeldRestores.gate.set()
        await cluster.applied(index + 30)
        assert leader.metrics().value.current_term == term, "it did not campaign meanwhile"


@pytest.mark.slow
async def test_heartbeats_continue_during_a_transfer() -> None:
    """The peer's lease must not end during a large transfer."""
    async with memory_cluster(3, config=EAGER) as cluster:
        leader = await cluster.leader()
        lagging = next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id)
        cluster.hub.isolate(lagging)
        await write(leader, 200)
        cluster.hub.pre_hook = lambda _src, _dst, kind, _message: DROP if kind == "snapshot_offset" else None
        cluster.hub.heal()
        term = leader.metrics().value.current_term
        await asyncio.sleep(5)
        contact = cluster.raft(lagging).metrics().value.millis_since_leader_contact
        assert contact is not None
        assert contact < 300
        assert leader.metrics().value.current_term == term
        cluster.hub.pre_hook = None
        await cluster.applied(leader.metrics().value.last_log_index or 0)


@pytest.mark.claim(
    "api-install-full-snapshot", "openraft-install-full-snapshot", "openraft-api-install-snapshot-with-lower-vote"
)
async def test_install_full_snapshot_needs_the_leader_s_vote_and_newer_entries() -> None:
    async with memory_cluster(3, config=ON_REQUEST) as cluster:
        leader = await cluster.leader()
        behind, current = [node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id]
        cluster.hub.isolate(behind)
        index = await write(leader, 3)
        await cluster.applied(index, leader.id, current)
        await snapshot(leader)
        held = await leader.get_snapshot()
        assert held is not None
        vote = leader.metrics().value.vote
        lower = Vote(LeaderId(0, leader.id), True)
        refused = await cluster.raft(current).install_full_snapshot(lower, held)
        assert refused.vote == vote
        assert (await cluster.raft(current).install_full_snapshot(vote, held)).vote == vote
        assert cluster.raft(current).metrics().value.snapshot is None, "there was nothing new in it"
        await cluster.raft(behind).install_full_snapshot(vote, held)
        assert cluster.raft(behind).metrics().value.snapshot == held.meta.last_log_id
        assert cluster.raft(behind).machine.query(Get("k2")) is not None
        assert cluster.disk(behind).last_purged == held.meta.last_log_id
        await held.close()
