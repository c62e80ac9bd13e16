"""Watches the nodes of ``initial_cluster`` while they are not members: at the first start, and after a restore."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence

from raftkit_core.errors import RaftError, RPCError
from raftkit_core.runtime.index_jump import JUMP_MIN
from raftkit_core.runtime.leader_contact import FOUNDERS_HINT
from raftkit_core.runtime.views import PeersView
from raftkit_core.services.peer_rpc import PeerService
from raftkit_core.types.autopilot import (
    AnnounceResponse,
)
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Node

log = logging.getLogger("raftkit.runtime")

FIRST_START_SECONDS = 4.0
FORMER_PEERS_SECONDS = 2.0

Probe = Callable[[Sequence[str]], Awaitable[dict[str, AnnounceResponse | RaftError]]]


class Founders:
    def __init__(self, core: PeersView, peer: PeerService, probe: Probe) -> None:
        self._core = core
        self._other_clusters = peer.other_clusters
        self._probe = probe

    async def watch_first_start(self, founders: Mapping[NodeId, Node]) -> None:
        """Until the cluster exists, say which of its ``founders`` do not answer."""
        contact = self._core.contact
        own = self._core.engine.config.id
        others = {node.peer: name for name, node in founders.items() if name != own}
        in_general = f"it waits for the first start of {', '.join(founders)}"
        contact.awaited_founders = in_general
        await asyncio.sleep(FIRST_START_SECONDS)
        while not self._core.engine.effective.nodes:
            outcomes = await self._probe(list(others))
            silent = [f"{name} at {at}" for at, name in others.items() if isinstance(outcomes.get(at), RPCError)]
            if any(isinstance(each, AnnounceResponse) and each.cluster_id for each in outcomes.values()):
                break
            text = f"it waits for an answer from {' and '.join(silent)}" if silent else in_general
            if silent and text != contact.awaited_founders:
                log.warning("node %s has no cluster yet: %s; %s", own, text, FOUNDERS_HINT)
            contact.awaited_founders = text
            await asyncio.sleep(FIRST_START_SECONDS)
        contact.awaited_founders = None

    async def watch_former_peers(self, peers: Mapping[NodeId, Node]) -> None:
        """In a restored cluster, raise the alarm if one of the configured ``peers`` leads another one. It would if the
        backup was restored on each node. Nothing else makes this node contact those that are not members."""
        engine = self._core.engine
        while engine.state.log.last_index >= JUMP_MIN and (absent := peers.keys() - engine.effective.nodes.keys()):
            outcomes = await self._probe([peers[each].peer for each in sorted(absent)])
            for each in outcomes.values():
                if isinstance(each, AnnounceResponse) and each.leader == each.node_id and each.refusal is None:
                    self._other_clusters.compare(each.node_id, each.cluster, each.cluster_id)
            await asyncio.sleep(FORMER_PEERS_SECONDS)
