"""New member addresses are saved in stopped stores; the next leader writes them to the log."""

from pathlib import Path
from typing import Any

import pytest

from raftkit_core import Config, open_raft
from raftkit_core.errors import IdentityError, WaitTimeout
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.offline.addresses import set_addresses
from raftkit_core.offline.machine import standing_of
from raftkit_core.offline.store import open_store
from raftkit_core.storage.memory import MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing.cluster import MemoryCluster, memory_cluster
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.membership import Node

pytestmark = pytest.mark.slow

FAST = Config(heartbeat_interval_ms=20, leader_lease_ms=60, election_timeout_min_ms=60, election_timeout_max_ms=120)


async def tell(cluster: MemoryCluster, addresses: dict[str, Node]) -> None:
    """Save ``addresses`` in the stores of all three nodes, which must be stopped."""
    for node_id in ("n1", "n2", "n3"):
        disk, context = cluster.disk(node_id), AdapterContext(node_id, clock=cluster.clock)
        async with open_store(MemoryLogStorage(disk), MemorySnapshotStorage(disk), context) as store:
            await set_addresses(store, await standing_of(store, KvStateMachine(), context), addresses)


@pytest.mark.virtual_time
async def test_nodes_reconnect_at_the_new_addresses_and_keep_votes_and_stores() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await cluster.applied((await leader.write(Put("k", b"v"))).log_id.index)
        before = leader.metrics().value.membership.membership
        for elsewhere in (True, False):
            for node_id in ("n1", "n2", "n3"):
                await cluster.kill(node_id)
            nodes = cluster.members("n1", "n2", "n3")
            if elsewhere:
                nodes = {node_id: Node(f"memory:{cluster.name}/gone-{node_id}") for node_id in nodes}
            await tell(cluster, nodes)
            for node_id in nodes:
                await cluster.start(node_id)
            if elsewhere:
                with pytest.raises(WaitTimeout):
                    await cluster.leader(timeout=10)
        leader = await cluster.leader()
        assert (await leader.read(Get("k"))).value == b"v"
        assert leader.metrics().value.membership.membership == before
        assert sorted(NodeAccess(leader).given_addresses) == ["n1", "n2", "n3"], (
            "nobody has written them into the log yet"
        )


async def test_the_leader_writes_the_new_addresses_into_the_log(tmp_path: Path) -> None:
    def opened() -> Any:
        return open_raft("n1", storage="sqlite:raft.db", network="http://127.0.0.1:0", data_dir=tmp_path, config=FAST)

    async with opened() as raft:
        await raft.initialize({"n1": Node("http://127.0.0.1:9")})
        await raft.write(Put("k", b"v"))
    from raftkit_core.clock import SystemClock
    from raftkit_core.plugins import load_plugins
    from raftkit_core.storage.file_snapshots import FileSnapshotStorage

    context = AdapterContext("n1", clock=SystemClock(), data_dir=tmp_path)
    log = load_plugins().log_storage("sqlite:raft.db", context)
    async with open_store(log, FileSnapshotStorage(tmp_path / "snapshots"), context) as store:
        standing = await standing_of(store, KvStateMachine(), context)
        with pytest.raises(IdentityError, match="n7: not a member of the cluster"):
            await set_addresses(store, standing, {"n7": Node("http://127.0.0.1:8")})
        planned = await set_addresses(store, standing, {"n1": Node("http://127.0.0.1:8")}, write=False)
        assert planned.nodes["n1"].peer == "http://127.0.0.1:8"
        assert not store.identity.addresses
        await set_addresses(store, standing, {"n1": Node("http://127.0.0.1:8")})
    for _ in range(2):
        async with opened() as raft:
            await raft.wait(10).metrics(lambda m: not NodeAccess(raft).given_addresses, "the log to know the addresses")
            member = raft.metrics().value.membership.membership.nodes["n1"]
            assert (member.peer, member.store_id) == ("http://127.0.0.1:8", raft.store_id)
            assert (await raft.read(Get("k"))).value == b"v"
