"""Of several copies of a store at most one takes part in the cluster, and no acknowledged write is lost."""

import asyncio
import copy
from random import Random

import pytest

from raftkit_core.errors import LogReversion, StorageError, StoreInUse
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.memory import MemoryNetworkFactory
from raftkit_core.node.raft import Raft
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing.cluster import MemoryCluster, memory_cluster
from raftkit_core.types.kv import Put
from raftkit_core.types.metrics import ServerState

pytestmark = pytest.mark.virtual_time


def copied(disk: MemoryDisk) -> MemoryDisk:
    """The disk as it is now, for another process."""
    image = copy.copy(disk)
    image.entries = copy.deepcopy(disk.entries)
    image.crash()
    return image


async def start_beside(cluster: MemoryCluster, node_id: str, name: str, disk: MemoryDisk) -> Raft:
    """Start another process of ``node_id`` at the address ``name``; the cluster closes it at its end."""
    cluster.disks[name] = disk
    cluster.rafts[name] = raft = await Raft.start(
        node_id,
        storage=MemoryLogStorage(disk),
        snapshots=MemorySnapshotStorage(disk),
        state_machine=KvStateMachine(),
        network=MemoryNetworkFactory(cluster.name, name),
        config=cluster.config,
        clock=cluster.clock,
        entropy=Random(name),
    )
    return raft


async def make_leader(cluster: MemoryCluster, node_id: str) -> Raft:
    leader = await cluster.leader("n1", "n2", "n3")
    if leader.id != node_id:
        await leader.transfer_leader(node_id)
    return await cluster.leader("n1", "n2", "n3")


async def put(raft: Raft, key: str) -> int:
    return (await raft.client_write(Put(key, b"1"))).log_id.index


# --- copies ---------------------------------------------------------------------------------------------------------


@pytest.mark.claim("fault-D12", "fault-D20")
async def test_a_copy_does_not_start_while_the_original_answers() -> None:
    async with memory_cluster(3) as cluster:
        await make_leader(cluster, "n1")
        with pytest.raises(StoreInUse, match=f"another process answers at memory:{cluster.name}/n2") as refused:
            await start_beside(cluster, "n2", "copy", copied(cluster.disk("n2")))
        assert refused.value.code == "STORE_IN_USE"
        assert "raftkit member add" in (refused.value.hint or "")
        assert cluster.raft("n2").fatal is None


@pytest.mark.slow
@pytest.mark.claim("rule-one-process-speaks")
async def test_a_copy_that_started_while_the_original_was_cut_off_stops_when_that_is_back() -> None:
    async with memory_cluster(3) as cluster:
        leader = await make_leader(cluster, "n1")
        cluster.hub.isolate("n2")
        twin = await start_beside(cluster, "n2", "copy", copied(cluster.disk("n2")))
        await put(leader, "a")
        await asyncio.sleep(5)
        assert twin.metrics().value.current_leader is None
        cluster.hub.heal()
        await cluster.eventually(lambda: twin.fatal is not None, "the copy to stop", timeout=3)
        assert isinstance(twin.fatal, StoreInUse)
        await cluster.applied(await put(leader, "b"), "n1", "n2", "n3")


@pytest.mark.claim("fault-D20")
async def test_an_original_that_returns_while_its_copy_leads_stops_and_acknowledged_writes_stay() -> None:
    async with memory_cluster(3) as cluster:
        await make_leader(cluster, "n2")
        await cluster.kill("n2")
        await cluster.kill("n1")
        twin = await start_beside(cluster, "n2", "copy", copied(cluster.disk("n2")))
        await cluster.eventually(lambda: twin.metrics().value.current_leader == "n2", "the copy to lead")
        index = await put(twin, "only on the copy and n3")
        original = await cluster.start("n2")
        await cluster.eventually(lambda: original.fatal is not None, "the original to stop", timeout=10)
        assert isinstance(original.fatal, StoreInUse)
        await cluster.start("n1")
        await cluster.applied(index, "n1", "n3")


@pytest.mark.slow
@pytest.mark.parametrize("candidate", ["n1", "old"])
async def test_a_replaced_container_that_comes_back_neither_gives_nor_gets_a_vote(candidate: str) -> None:
    """Connections between n1 and the old container of n2 outlived the partition. Neither has the last write: together
    they could elect a leader without it."""
    async with memory_cluster(3) as cluster:
        nodes = {"n1": cluster.raft("n1"), "old": cluster.raft("n2")}
        await make_leader(cluster, "n3")
        cluster.hub.cut("n3", "n2")
        await asyncio.sleep(2)  # n2 asks n1 for a vote, and n1 finds this process at the address of n2
        cluster.hub.heal()
        for node_id in ("n2", "n1", "n3"):  # everybody has connections to everybody
            await put(await make_leader(cluster, node_id), node_id)
        cluster.hub.isolate("n2")
        cluster.hub.partition({"n1"}, {"new"})
        del cluster.hub.serving["n2"]
        new = await start_beside(cluster, "n2", "new", copied(cluster.disk("n2")))
        cluster.hub.serving["n2"] = cluster.hub.serving["new"]
        await new.wait(20).current_leader("n3")
        for raft in (new, *nodes.values()):
            raft.runtime_config().elect(False)
        cluster.hub.cut("n3", "n1")
        index = await put(cluster.raft("n3"), "on n3 and the new container only")
        await cluster.kill("n3")
        cluster.hub.heal()
        nodes[candidate].runtime_config().elect(True)
        await asyncio.sleep(10)
        assert nodes[candidate].metrics().value.state is not ServerState.LEADER
        assert isinstance(nodes["old"].fatal, StoreInUse) or candidate == "n1"
        new.runtime_config().elect(True)
        await cluster.applied(index, "n1")


async def test_a_leader_reconnects_to_the_process_that_took_over_an_address() -> None:
    """The leader's connection to the former process still works, but its responses no longer count for the member."""
    async with memory_cluster(3) as cluster:
        leader = await make_leader(cluster, "n1")
        old, image = cluster.raft("n2"), copied(cluster.disk("n2"))
        await cluster.applied(await put(leader, "not in the copy"))
        del cluster.hub.serving["n2"]
        new = await start_beside(cluster, "n2", "new", image)
        cluster.hub.serving["n2"] = cluster.hub.serving["new"]
        await cluster.eventually(
            lambda: new.fatal is not None, "the store that lacks acknowledged writes to be retired"
        )
        assert isinstance(new.fatal, LogReversion)
        assert old.fatal is None


async def test_a_process_that_has_lost_its_store_stops_instead_of_answering_for_it() -> None:
    async with memory_cluster(3) as cluster:
        await make_leader(cluster, "n1")
        old, disk = cluster.raft("n2"), cluster.disk("n2")
        disk.crash()  # simulates a takeover: the process that had the disk open may no longer write
        new = await start_beside(cluster, "n2", "new", disk)
        assert new.fatal is None
        assert isinstance(old.fatal, StorageError)


# --- no false alarm -------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_nodes_that_are_killed_and_restarted_at_once_serve() -> None:
    async with memory_cluster(3) as cluster:
        for _ in range(5):
            for node_id in ("n1", "n2", "n3"):
                await cluster.restart(node_id)
                await put(await cluster.leader(), node_id)
        assert all(raft.fatal is None for raft in cluster.rafts.values())


async def test_a_member_that_nobody_reaches_at_its_address_starts_votes_and_leads() -> None:
    """Not even the member itself reaches its address. The others respond to what it sends them."""
    async with memory_cluster(3) as cluster:
        await make_leader(cluster, "n1")
        await cluster.kill("n2")
        cluster.hub.pre_hook = lambda src, dst, kind, message: "drop" if kind == "hello" and dst == "n2" else None
        await cluster.start("n2")
        await cluster.kill("n1")
        await cluster.raft("n3").wait(20).current_leader("n2")
        await put(cluster.raft("n2"), "a")


async def test_a_member_behind_the_address_of_a_proxy_serves() -> None:
    async with memory_cluster(3, initialize=False) as cluster:
        cluster.hub.serving["proxy"] = cluster.hub.serving["n2"]
        members = cluster.members("n1", "n2", "n3") | {"n2": cluster.address("proxy")}
        await cluster.raft("n1").initialize(members)
        await make_leader(cluster, "n2")
        await cluster.restart("n2")
        cluster.hub.serving["proxy"] = cluster.hub.serving["n2"]
        await put(await make_leader(cluster, "n2"), "a")
        assert all(raft.fatal is None for raft in cluster.rafts.values())


async def test_members_of_an_older_release_without_a_process_name_are_accepted() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        for raft in cluster.rafts.values():
            raft._identity.start = ""
        await cluster.kill(leader.id)
        await put(await cluster.leader(), "a")


@pytest.mark.slow
async def test_a_leader_is_elected_even_if_a_new_connection_takes_longer_than_the_vote_timeout() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        cluster.hub.latency = 0.1
        await cluster.kill(leader.id)
        await put(await cluster.leader(), "a")
