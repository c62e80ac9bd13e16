"""Nodes learn each other's client addresses if the cluster was initialized with peer addresses only."""

from contextlib import AsyncExitStack

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.metrics import RaftMetrics
from raftkit_http import Client

pytestmark = pytest.mark.slow


async def test_every_node_knows_where_clients_reach_the_others() -> None:
    names = ("n1", "n2", "n3")
    peers = dict(zip(names, (f"http://127.0.0.1:{port}" for port in free_ports(3)), strict=True))
    clients = dict(zip(names, (f"http://127.0.0.1:{port}" for port in free_ports(3)), strict=True))
    members = {name: Node(peers[name]) for name in names}
    members["n3"] = Node(peers["n3"], client="http://n3.example:80")

    def is_known(metrics: RaftMetrics) -> bool:
        nodes = metrics.membership.membership.nodes
        return all(node.client is not None for node in nodes.values()) and bool(nodes)

    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(
                open_raft(name, storage="memory:", network=f"{peers[name]}?clients={clients[name]}")
            )
            for name in names
        ]
        await nodes[0].initialize(members)
        for node in nodes:
            metrics = await node.wait(30).metrics(is_known, "the addresses for clients")
            known = {name: member.client for name, member in metrics.membership.membership.nodes.items()}
            assert known == {**clients, "n3": "http://n3.example:80"}, "one that was given stays"
        async with Client([clients["n1"]], discover=False) as client:
            for name in ("n1", "n2"):
                await client.trigger_snapshot(clients[name])
