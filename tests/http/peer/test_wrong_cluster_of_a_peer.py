"""The wrong cluster is at the right address: a member's. It has the same name, node ids and certificates."""

import asyncio
from contextlib import AsyncExitStack

import aiohttp
import pytest
from in_folders import InFolders
from wire_plugin import Wire, WirePlugin

from raftkit_core import Node, open_raft
from raftkit_core.errors import RaftError, Unreachable
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.plugins import load_plugins
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.autopilot import Announcement
from raftkit_core.types.entry import BLANK, Entry
from raftkit_core.types.log_id import LogId
from raftkit_core.types.messages import (
    AppendEntriesRequest,
    ForwardRequest,
    HeartbeatRequest,
    InstallSnapshotRequest,
    ReadIndexRequest,
    TransferLeaderRequest,
    VoteRequest,
)
from raftkit_core.types.vote import LeaderId, Vote

pytestmark = pytest.mark.slow

QUICK = {"heartbeat_interval_ms": 30, "election_timeout_min_ms": 150, "election_timeout_max_ms": 300}


async def stopped_cluster(folder, urls, start):
    """Return a cluster of n1 and n2, whose key ``owner`` has the name of ``folder``."""
    async with InFolders(folder, 2, urls=urls, settings=QUICK | {"leader_lease_ms": 150}) as cluster:
        rafts = [await start(cluster, node_id) for node_id in cluster.ids]
        await cluster.initialize()
        written = await rafts[0].kv_put("owner", folder.name.encode(), timeout=60)
        for raft in rafts:
            await raft.wait(60).applied_index_at_least(written.revision)
            await cluster.snapshot(raft)
    cluster.rafts.clear()
    return cluster


@pytest.mark.real_io
@pytest.mark.parametrize("scheme", ["memory", "http", "https", "wire"])
@pytest.mark.thorough(unless="memory")
async def test_no_connection_between_nodes_reaches_another_cluster(scheme, authority, tmp_path):
    def start(cluster, node_id):
        security = authority.named(node_id) if scheme == "https" else None
        return cluster.start(node_id, options={"security": security, "plugins": plugins})

    plugins = load_plugins([WirePlugin()])
    urls = [] if scheme == "memory" else [url.replace("http", scheme) for url in free_urls(2)]
    our_nodes, their_nodes = [await stopped_cluster(tmp_path / name, urls, start) for name in ("ours", "theirs")]
    async with our_nodes, their_nodes, AsyncExitStack() as stack:
        ours, theirs = await start(our_nodes, "n1"), await start(their_nodes, "n2")
        transport, address = ours._adapters.network, their_nodes.address("n2")
        peer = transport.connect("n2", Node(address), ours._service)
        stack.push_async_callback(peer.close)
        snapshot = await ours.get_snapshot()
        stack.push_async_callback(snapshot.close)
        leader = LeaderId(1000, "n1")
        vote, last = Vote(leader, True), theirs.metrics().value.last_log_id
        entry = Entry(LogId(leader, last.index + 1), 0, BLANK, b"")
        for call, *arguments in (
            (peer.heartbeat, HeartbeatRequest(vote, None, None, 500)),
            (peer.pre_vote, VoteRequest(Vote(leader), entry.log_id)),
            (peer.vote, VoteRequest(Vote(leader), entry.log_id)),
            (peer.transfer_leader, TransferLeaderRequest(vote, None)),
            (peer.read_index, ReadIndexRequest("read_index", 5000)),
            (peer.append_entries, AppendEntriesRequest(vote, last, [entry], None, 500)),
            (peer.forward, ForwardRequest("write", b"", 5000)),
            (peer.install_snapshot, InstallSnapshotRequest(vote, snapshot.meta), snapshot),
        ):
            assert f"belongs to cluster {ours.cluster_id}" in await refusal(call, *arguments)

        names = {"cluster": "default", "cluster_id": ours.cluster_id, "group": "default", "node_id": "n1"}
        joining = Announcement(
            intent="join", node=Node(our_nodes.address("n1"), store_id=ours.store_id), start="0", **names
        )
        assert f"has data of cluster {ours.cluster_id}" in (await transport.announce(address, joining, 30)).refusal

        assert theirs.metrics().value.vote.term < leader.term
        assert theirs.metrics().value.last_log_id.term < leader.term
        for raft, owner in (ours, b"ours"), (theirs, b"theirs"):
            assert (await raft.kv_get("owner", consistency="stale")).value == owner

        await their_nodes.stop("n2")
        assert (await (await start(our_nodes, "n2")).kv_get("owner", timeout=60)).value == b"ours"


async def refusal(call, *arguments):
    """Return the message of the refusal. A busy machine may need several attempts to connect in time."""
    for _ in range(20):
        with pytest.raises(Unreachable) as raised:
            await call(*arguments, 30)
        if "cluster" in raised.value.message:
            break
        await asyncio.sleep(0.1)
    return raised.value.message


class ByHand(RaftNetworkFactory):
    """Passes everything on to HTTP, as clause T9 says. With ``peer``, it advertises another address to peers."""

    def __init__(self, url, context, peer=None):
        self._http, self._node = load_plugins().network(url, context), Node(peer or url, url)
        for name in "attach", "serve", "connect", "stop_serving", "close":
            setattr(self, name, getattr(self._http, name))

    serve = connect = stop_serving = close = None

    def advertised(self):
        return self._node


class Renaming(ByHand):
    """Calls its peers through HTTP, under a scheme of its own."""

    def __init__(self, url, context):
        super().__init__(url, context, url.replace("http", "mesh"))
        self.connect = lambda name, node, own: self._http.connect(name, Node(node.peer.replace("mesh", "http")), own)


NETWORKS = {
    "http": lambda own, url: f"{own.replace('wire', 'http')}?clients={url}",
    "plugin": lambda own, url: lambda context: Wire(f"{own}?client={url}", context),
    "plugin by hand": lambda own, url: lambda context: ByHand(url, context, own),
    "wrapper": lambda own, url: lambda context: ByHand(url, context),
    "wrapper with a scheme": lambda own, url: lambda context: Renaming(url, context),
    "wrapper with a proxy": lambda own, url: lambda context: ByHand(url, context, own.replace("wire", "http")),
}


@pytest.mark.parametrize("kind", NETWORKS)
async def test_a_port_that_is_only_for_clients_takes_no_peers(kind):
    own, url, other = free_urls(3)
    async with (
        open_raft("n2", storage="memory:", network=NETWORKS[kind](own.replace("http", "wire"), url)) as node,
        open_raft("n1", storage="memory:", network=other, initial_cluster={"n1": Node(other)}) as stranger,
        aiohttp.ClientSession() as http,
    ):
        await stranger.kv_put("owner", b"a stranger")
        if kind.startswith("wrapper"):  # its peers do use HTTP
            await stranger.add_learner("n2", Node(url))
            assert (await node.kv_get("owner")).value == b"a stranger"
            return
        with pytest.raises(RaftError, match="status 404"):
            await stranger.add_learner("n2", Node(url), timeout=5)
        assert node.cluster_id is None
        for method, path in ("GET", "control"), ("GET", "data"), ("PUT", "snapshot/aa"), ("POST", "announce"):
            async with http.request(method, f"{url}/raft/v1/default/{path}") as response:
                assert response.status == 404, path
        async with http.get(f"{url}/v1/status") as response:
            assert response.status == 200
