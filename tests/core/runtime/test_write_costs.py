"""What a write costs in things that can be counted: event loop iterations, frames, storage writes, engine calls.

Nothing here measures time. A change that adds an iteration or splits a batch fails here rather than in a benchmark.
"""

import asyncio
from collections import Counter
from typing import Any

import pytest

from raftkit_core import Raft
from raftkit_core.engine.engine import Engine
from raftkit_core.runtime.command_runner import APPLY_DELAY_SECONDS, UNWATCHED_APPLY_SECONDS
from raftkit_core.storage.memory import MemoryLogStorage
from raftkit_core.testing.cluster import MemoryCluster, memory_cluster
from raftkit_core.testing.inside import Inside
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.virtual_time


async def settled(cluster: MemoryCluster) -> None:
    """All nodes have all entries, and no probe or commit notice is in flight."""
    leader = await cluster.leader()
    await leader.client_write(Put("warm", b"v"))
    await asyncio.sleep(0.05)
    cluster.hub.counts.clear()


@pytest.fixture
def counted(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the storage writes with entries, and the engine calls with client writes or append requests."""
    counts: Counter[str] = Counter()

    def count(owner: type, name: str, what: str, when: Any = lambda *arguments: True) -> None:
        original = getattr(owner, name)

        def call(self: Any, *arguments: Any) -> Any:
            if when(*arguments):
                counts[what] += 1
            return original(self, *arguments)

        monkeypatch.setattr(owner, name, call)

    count(MemoryLogStorage, "write", "storage writes", lambda batch: bool(batch.entries))
    count(Engine, "handle_client_write", "proposals")
    count(Engine, "handle_append_entries", "appends taken", lambda request, *_: bool(request.entries))
    return counts


async def test_a_single_write_takes_at_most_three_event_loop_iterations() -> None:
    """The write is proposed in the first iteration, then appended, acknowledged and committed in the second."""
    async with memory_cluster(3) as cluster:
        await settled(cluster)
        leader = await cluster.leader()
        written = leader.client_write_ff(Put("k", b"v"))
        turns = 0
        while not written.done():
            turns += 1
            await asyncio.sleep(0)
        assert turns <= 3


async def test_concurrent_writes_cost_one_proposal_and_one_write_per_node(counted: Counter[str]) -> None:
    async with memory_cluster(3) as cluster:
        await settled(cluster)
        leader = await cluster.leader()
        counted.clear()
        await asyncio.gather(*(leader.client_write(Put(f"k{number}", b"v")) for number in range(100)))
        await asyncio.sleep(0.05)
        assert counted == {"proposals": 1, "storage writes": 3, "appends taken": 2}
        assert cluster.hub.counts["append_entries"] == 2


async def test_continuous_writes_need_no_separate_commit_notices(counted: Counter[str]) -> None:
    """Each append carries the commit index, so no other message has to."""
    async with memory_cluster(3) as cluster:
        await settled(cluster)
        leader = await cluster.leader()
        counted.clear()
        for number in range(20):
            await leader.client_write(Put(f"k{number}", b"v"))
        assert counted == {"proposals": 20, "storage writes": 60, "appends taken": 40}
        assert cluster.hub.counts["append_entries"] == 40
        assert cluster.hub.counts["heartbeat"] == 0
        await asyncio.sleep(0.01)
        assert cluster.hub.counts["heartbeat"] == 2, "the last commit is told"


def followers_of(cluster: MemoryCluster, leader: Raft) -> list[Raft]:
    return [raft for raft in cluster.rafts.values() if raft is not leader]


async def test_a_follower_answers_every_append_and_applies_several_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader waits for each response, so responses are sent at once. No caller waits for the follower to apply, so
    it applies several writes in one batch, which costs no more than applying one."""
    async with memory_cluster(3) as cluster:
        await settled(cluster)
        leader = await cluster.leader()
        follower = followers_of(cluster, leader)[0]
        seen: list[str] = []
        machine = follower.machine
        apply = machine.apply

        def answered(_src: NodeId, dst: NodeId, kind: str) -> None:
            if dst == follower.id and kind == "append_entries":
                seen.append("answer")

        def applied(batch: Any) -> Any:
            seen.append(f"apply {len(batch.entries)}")
            return apply(batch)

        cluster.hub.post_hook = answered
        monkeypatch.setattr(machine, "apply", applied)
        for number in range(5):
            await leader.client_write(Put("k", b"%d" % number))
        assert seen == ["answer"] * 5
        await asyncio.sleep(2 * APPLY_DELAY_SECONDS)
        assert seen[:6] == [*["answer"] * 5, "apply 4"], "the fifth was not known to be committed yet"


@pytest.mark.slow
@pytest.mark.parametrize("is_watched", [False, True])
async def test_a_busy_follower_applies_less_often_unless_somebody_watches(is_watched) -> None:
    async with memory_cluster(3) as cluster:
        await settled(cluster)
        leader = await cluster.leader()
        worker = followers_of(cluster, leader)[0]._core.worker

        async def watch():
            while is_watched:
                await worker.changes.changed()

        watching, behind = asyncio.create_task(watch()), []
        for _ in range(100):
            behind.append((await leader.client_write(Put("k", b"v"))).log_id.index - worker.applied_index)
            await asyncio.sleep(0.001)
        watching.cancel()
        milliseconds = 1000 * (APPLY_DELAY_SECONDS if is_watched else UNWATCHED_APPLY_SECONDS)
        assert milliseconds <= max(behind) <= milliseconds + 2


async def test_a_reader_that_waits_for_an_entry_has_it_applied_at_once() -> None:
    async with memory_cluster(3) as cluster:
        await settled(cluster)
        leader = await cluster.leader()
        follower = followers_of(cluster, leader)[0]
        for number in range(2):
            written = await leader.client_write(Put("k", b"%d" % number))
        worker, loop = follower._core.worker, asyncio.get_running_loop()
        assert worker.applied_index < written.log_id.index - 1, "committed here, and not applied"
        before = loop.time()
        await worker.wait_applied(written.log_id.index - 1)
        assert loop.time() == before
        later = asyncio.create_task(worker.wait_applied(written.log_id.index + 1))
        await asyncio.sleep(0)
        await leader.client_write(Put("k", b"2"))
        # this append tells the followers that the previous write is committed
        await leader.client_write(Put("k", b"3"))
        await later
        assert loop.time() - before < APPLY_DELAY_SECONDS


async def test_a_leader_applies_at_once_without_waiting_writers() -> None:
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        assert Inside(leader).applied == Inside(leader).engine.state.committed
