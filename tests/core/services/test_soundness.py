"""One verdict says whether a member is sound, on the node itself and in the view of the cluster."""

import asyncio
from contextlib import suppress

import pytest
from cluster_steps import others

from raftkit_core import Config
from raftkit_core.admin.health import ClusterStatus, verdict, why_not_stop
from raftkit_core.errors import RaftError
from raftkit_core.network.disturbances import DROP
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.storage.memory import MemoryLogStorage
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.soundness import Vitals, flaws
from raftkit_core.types.space import Space

pytestmark = pytest.mark.virtual_time


def slow_disks():
    """Return the seconds that a write takes on each node, and a storage class that obeys them."""
    seconds = {}

    class Slow(MemoryLogStorage):
        def __init__(self, disk):
            super().__init__(disk)
            self.node_id = disk.name

        async def write(self, batch):
            waited = 0
            while waited < seconds.get(self.node_id, 0):
                waited += await asyncio.sleep(0.05, 0.05)
            if (pending := super().write(batch)) is not None:
                await pending

    return seconds, Slow


async def view(cluster):
    answers = {node_id: await raft.status() for node_id, raft in cluster.rafts.items()}
    return ClusterStatus(next(iter(answers.values())), answers, {})


def kinds(raft):
    return [flaw.kind for flaw in flaws(NodeAccess(raft).vitals())]


async def test_a_voter_whose_disk_hangs_is_not_sound_and_the_others_must_not_be_stopped():
    seconds, storage = slow_disks()
    async with memory_cluster(3, storage=storage) as cluster:
        leader = await cluster.leader()
        hung, other = others(leader)
        await asyncio.sleep(1)
        assert why_not_stop(await view(cluster), other) is None
        seconds[hung] = 3600
        index = (await leader.kv_put("a", b"")).revision
        await asyncio.sleep(0.5)
        assert f"{hung} has not applied the latest entries" in why_not_stop(await view(cluster), other, index)
        await asyncio.sleep(2)
        assert kinds(cluster.raft(hung)) == ["stalled", "behind"]
        seen = await view(cluster)
        state, sentence = verdict(seen)
        assert state == "degraded"
        assert f"tolerates 0 more failures; {hung} stores or applies nothing" in sentence
        assert [why_not_stop(seen, each) is None for each in (leader.id, other, hung)] == [False, False, True]
        seconds.clear()
        await asyncio.sleep(1)
        assert verdict(await view(cluster))[0] == "healthy"


@pytest.mark.slow
async def test_a_voter_that_waits_for_a_snapshot_is_not_sound_from_its_start_on():
    async with memory_cluster(3, config=Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1)) as cluster:
        leader = await cluster.leader()
        late, other = others(leader)
        await cluster.stop(late)
        await leader.kv_put("a", b"")
        await asyncio.sleep(5)
        leader.trigger().snapshot()
        await asyncio.sleep(1)
        cluster.hub.pre_hook = lambda _src, _dst, kind, _message: DROP if "snapshot" in kind else None
        await cluster.start(late)
        for _ in range(50):
            assert "behind" in kinds(cluster.raft(late))
            assert why_not_stop(await view(cluster), other) is not None
            await asyncio.sleep(0.1)
        cluster.hub.pre_hook = None
        await cluster.eventually(lambda: not kinds(cluster.raft(late)), "a sound node", timeout=60)
        assert cluster.raft(late).metrics().value.snapshot is not None


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_busy_node_that_keeps_pace_is_always_sound_also_across_a_transfer():
    seconds, storage = slow_disks()
    async with memory_cluster(3, storage=storage) as cluster:
        leader = await cluster.leader()
        slow, other = others(leader)
        await asyncio.sleep(1)
        seconds[slow] = 0.6
        for step in range(300):
            with suppress(RaftError):
                await asyncio.gather(*(leader.kv_put("a", b"") for _ in range(3)))
            if step == 150:
                await leader.transfer_leader(other)
            await asyncio.sleep(0.03)
            assert [kinds(raft) for raft in cluster.rafts.values()] == [[], [], []], step


def test_a_full_disk_is_a_flaw_only_while_the_others_go_on_writing():
    full, low = (Space(free_bytes=free, total_bytes=1000, needed_bytes=100) for free in (100, 101))
    assert [flaw.kind for flaw in flaws(Vitals(space=full))] == ["full"]
    assert flaws(Vitals(space=full, is_cluster_full=True)) == flaws(Vitals(space=low)) == []
