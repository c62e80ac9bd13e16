"""A node that shuts down answers accepted requests and refuses later ones."""

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import pytest
from cluster_steps import ALL

from raftkit_core import open_raft
from raftkit_core.config import ReadPolicy
from raftkit_core.errors import RaftError, Stopped
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.memory import MemoryNetworkFactory
from raftkit_core.node.raft import Raft
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.memory import MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.testing.virtual_time import VirtualClock
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.metrics import ServerState

pytestmark = pytest.mark.virtual_time


class SlowDisk(MemoryLogStorage):
    """Takes 50 ms for every write while ``is_slow``."""

    is_slow = False

    async def write(self, batch: LogBatch) -> None:  # type: ignore[override]
        if self.is_slow:
            await asyncio.sleep(0.05)
        super().write(batch)


@pytest.mark.slow
@pytest.mark.claim("api-shutdown")
@pytest.mark.parametrize("latency", [0.0, 0.003, 0.02])
@pytest.mark.thorough(unless=r"0\.02")
async def test_writes_through_other_nodes_have_definite_outcomes_when_the_leader_stops(latency: float) -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        cluster.hub.latency = latency
        done = asyncio.Event()
        told: list[object] = []
        answered_at: list[float] = []
        loop = asyncio.get_running_loop()

        async def writer(number: int) -> None:
            raft = cluster.raft([node_id for node_id in ALL if node_id != leader.id][number % 2])
            count = 0
            while not done.is_set():
                count += 1
                told.append(await outcome(raft.write(Put(f"{number}/{count}", b"v"), timeout=20)))
                answered_at.append(loop.time())
                await asyncio.sleep(0.001)

        writing = [asyncio.ensure_future(writer(number)) for number in range(10)]
        await asyncio.sleep(0.3)
        began = loop.time()
        await cluster.stop(leader.id)
        assert loop.time() - began < 2
        assert {raft.metrics().value.current_leader for raft in cluster.rafts.values()} & set(ALL) - {leader.id}
        await asyncio.sleep(0.3)
        done.set()
        await asyncio.gather(*writing)
        assert len(told) > 50
        assert [str(each) for each in told if isinstance(each, RaftError)] == []
        # It handed leadership over: nobody had to find out that it was gone, which takes an election timeout.
        gaps = [after - before for before, after in itertools.pairwise(answered_at)]
        assert max(gaps) < cluster.config.election_timeout_min_ms / 1000 / 2


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_node_that_learns_late_of_the_new_leader_gets_definite_outcomes() -> None:
    """It still forwards to the stopping leader, which refuses with a definite outcome."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        others = {node_id for node_id in ALL if node_id != leader.id}
        cluster.hub.pre_hook = lambda src, dst, name, request: 0.05 if {src, dst} == others else 0.002
        writing = []
        stopping = None
        for number in range(600):
            for node_id in others:
                writing.append(asyncio.ensure_future(outcome(cluster.raft(node_id).write(Put(f"k{number}", b"v")))))
            await asyncio.sleep(0.001)
            if number == 100:
                stopping = asyncio.ensure_future(cluster.stop(leader.id))
        assert stopping is not None
        await stopping
        told = await asyncio.gather(*writing)
        assert [str(each) for each in told if isinstance(each, RaftError)] == []


async def test_a_leader_with_a_slow_disk_answers_accepted_writes_before_it_stops() -> None:
    """The other two are a quorum, so leadership is transferred while this node still writes."""
    async with memory_cluster(3, storage=SlowDisk) as cluster:
        leader = await cluster.leader()
        opened = cluster.disk(leader.id).opened_by
        assert isinstance(opened, SlowDisk)
        opened.is_slow = True
        others = [node_id for node_id in ALL if node_id != leader.id]
        waiting = [
            asyncio.ensure_future(outcome(cluster.raft(others[number % 2]).write(Put(f"k{number}", b"v"), timeout=20)))
            for number in range(10)
        ]
        await asyncio.sleep(0.01)
        await cluster.stop(leader.id)
        told = await asyncio.gather(*waiting)
        assert [str(each) for each in told if isinstance(each, RaftError)] == []


async def test_a_follower_answers_forwarded_writes_before_it_stops() -> None:
    """New requests are refused with a definite outcome, so that clients can ask another node."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(next(node_id for node_id in ALL if node_id != leader.id))
        cluster.hub.latency = 0.05
        waiting = [
            asyncio.ensure_future(outcome(follower.write(Put(f"k{number}", b"v"), timeout=20))) for number in range(10)
        ]
        await asyncio.sleep(0.01)
        stopping = asyncio.ensure_future(cluster.stop(follower.id))
        await asyncio.sleep(0.01)
        late = await outcome(follower.write(Put("late", b"v"), timeout=20))
        assert isinstance(late, Stopped)
        assert (late.outcome, late.retryable) == ("not_applied", True)
        assert [str(each) for each in await asyncio.gather(*waiting) if isinstance(each, RaftError)] == []
        await stopping


async def test_a_stopping_leader_says_so_at_once() -> None:
    """Clients can then use another node during the transfer."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        cluster.hub.latency = 0.05
        assert not leader.is_stopping
        stopping = asyncio.ensure_future(cluster.stop(leader.id))
        await asyncio.sleep(0.01)
        assert leader.is_stopping
        assert leader.metrics().value.running, "it is still at work"
        await stopping
        assert leader.is_stopping


async def test_a_leader_without_a_quorum_stops_in_bounded_time() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        for node_id in ALL:
            if node_id != leader.id:
                await cluster.kill(node_id)
        pending = asyncio.ensure_future(outcome(leader.client_write(Put("k", b"v"), timeout=60)))
        await asyncio.sleep(0.05)
        began = asyncio.get_running_loop().time()
        await cluster.stop(leader.id)
        assert asyncio.get_running_loop().time() - began < 5
        told = await pending
        assert isinstance(told, RaftError)
        assert told.outcome == "unknown"


@pytest.mark.claim(
    "api-shutdown",
    "api-exit",
    "api-fatal-stopped",
    "openraft-with-raft-state",
    "openraft-shutdown",
    "openraft-shutdown-3",
)
async def test_every_call_after_a_shutdown_raises_stopped_and_a_second_shutdown_does_nothing() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        await asyncio.gather(raft.shutdown(), raft.shutdown())
        await raft.shutdown()
        calls: list[Callable[[], Any]] = [
            lambda: raft.client_write(Put("a", b"1")),
            lambda: raft.write(Put("a", b"1")),
            lambda: raft.client_write_many([Put("a", b"1")]),
            lambda: raft.read(Get("a")),
            lambda: raft.read(Get("a"), ReadPolicy.STALE),
            raft.ensure_linearizable,
            raft.get_snapshot,
            raft.is_initialized,
            lambda: raft.initialize(["n1"]),
            lambda: raft.change_membership(["n1"]),
            raft.transfer_leader,
            lambda: raft.with_raft_state(lambda state: None),
            lambda: raft.wait(1).current_leader("n2"),
        ]
        for call in calls:
            with pytest.raises(Stopped):
                await call()
        with pytest.raises(Stopped):
            raft.client_write_ff(Put("a", b"1"))
        for trigger in (raft.trigger().elect, raft.trigger().snapshot, raft.trigger().heartbeat):
            with pytest.raises(Stopped):
                trigger()
        assert (await raft.status()).role == "shutdown"
        metrics = raft.metrics().value
        assert (metrics.state, metrics.running, metrics.fatal) == (ServerState.SHUTDOWN, False, None)


@pytest.mark.parametrize("turns", range(8))
async def test_a_cancelled_start_releases_everything(turns: int, canceller) -> None:
    async with memory_cluster(0) as cluster:
        disk = cluster.disk("n1")
        starting = canceller.start(
            Raft.start(
                "n1",
                storage=MemoryLogStorage(disk),
                snapshots=MemorySnapshotStorage(disk),
                state_machine=KvStateMachine(),
                network=MemoryNetworkFactory(cluster.name, "n1"),
                clock=VirtualClock(),
            )
        )
        for _ in range(turns):
            await asyncio.sleep(0)
        canceller.cancel(starting)
        done = (await asyncio.gather(starting, return_exceptions=True))[0]
        if isinstance(done, Raft):
            await done.shutdown()
        raft = await cluster.start("n1")
        await raft.initialize(["n1"])


async def test_a_shutdown_right_after_the_start_ends_all_calls() -> None:
    async with memory_cluster(0) as cluster:
        raft = await cluster.start("n1")
        calls = [
            asyncio.ensure_future(outcome(call))
            for call in (
                raft.initialize(["n1"]),
                raft.write(Put("a", b"1"), timeout=30),
                raft.wait(30).current_leader("n1"),
            )
        ]
        await asyncio.sleep(0)
        await cluster.stop("n1")
        done, _ = await asyncio.wait(calls, timeout=0.2)
        assert len(done) == len(calls)


@pytest.mark.virtual_time
async def test_a_job_that_shuts_its_own_node_down_does_not_delay_that() -> None:
    async with memory_cluster(1) as cluster:
        raft, loop = await cluster.leader(), asyncio.get_running_loop()
        began = loop.time()
        NodeAccess(raft).run_beside(raft.shutdown(), "stop")
        await asyncio.sleep(0)
        await raft.shutdown()
        assert loop.time() - began < 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("way", ["open_raft", "Raft.start"])
async def test_a_cancelled_start_waits_until_an_adapter_has_stopped_opening(way: str, canceller) -> None:
    events = []

    class Slow(KvStateMachine):
        async def open(self, context) -> None:
            try:
                await asyncio.sleep(30)
            finally:
                await asyncio.sleep(1)  # as in_thread waits for its thread
                events.append("stopped opening")

        async def close(self) -> None:
            events.append("closed")

    async with memory_cluster(0) as cluster:
        if way == "open_raft":
            starting = open_raft("n1", storage="memory:", network="memory:slow", state_machine=Slow())
        else:
            starting = Raft.start(
                "n1",
                storage=MemoryLogStorage(cluster.disk("n1")),
                snapshots=MemorySnapshotStorage(cluster.disk("n1")),
                state_machine=Slow(),
                network=MemoryNetworkFactory(cluster.name, "n1"),
            )
        task = canceller.start(starting)
        await asyncio.sleep(5)
        await canceller.end(task)
    assert task.cancelled()
    assert events == ["stopped opening", "closed"]
