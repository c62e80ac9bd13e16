"""Watches the nodes of ``initial_cluster`` while they are not members: at the first start, and after a restore."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence

from raftkit_core.errors import AccessDenied, ConfigError, RaftError, RPCError
from raftkit_core.network.interface import RaftNetworkFactory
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


def address_errors(network: RaftNetworkFactory, founders: Mapping[NodeId, Node]) -> dict[NodeId, ConfigError]:
    """An error for each of ``founders`` whose address ``network`` refuses."""
    errors = {}
    for node_id, node in founders.items():
        setting = f"[bootstrap] initial_cluster.{node_id}"
        try:
            network.validate_address(node.peer)
        except RaftError as error:
            errors[node_id] = ConfigError(f"{setting}: {error.message}", hint=error.hint)
        except Exception as error:  # a plugin may leave the check to a parser
            errors[node_id] = ConfigError(f"{setting}: {type(error).__name__}: {error}")
    return errors


class Founders:
    def __init__(self, core: PeersView, peer: PeerService, probe: Probe) -> None:
        self._core = core
        self._other_clusters = peer.other_clusters
        self._probe = probe

    async def watch_first_start(self, founders: Mapping[NodeId, Node], invalid: Mapping[NodeId, ConfigError]) -> None:
        """Until the cluster exists, say which of its ``founders`` do not answer, or have a wrong address. The
        ``invalid`` addresses have been logged already."""
        contact = self._core.contact
        own = self._core.engine.config.id
        others = {name: node.peer for name, node in founders.items() if name != own and name not in invalid}
        lasting = [error.message for error in invalid.values()]
        in_general = "; ".join(lasting) or f"it waits for the first start of {', '.join(founders)}"
        contact.awaited_founders = in_general
        await asyncio.sleep(FIRST_START_SECONDS)
        while not self._core.engine.effective.nodes:
            outcomes = await self._probe(list(others.values()))
            responses = [each for each in outcomes.values() if isinstance(each, AnnounceResponse)]
            if any(each.cluster_id and each.refusal is None for each in responses):
                break
            obstacles = _obstacles(others, outcomes)
            text = "; ".join([*obstacles, *lasting]) or in_general
            if obstacles and text != contact.awaited_founders:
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


def _obstacles(addresses: Mapping[NodeId, str], outcomes: Mapping[str, AnnounceResponse | RaftError]) -> list[str]:
    """Why the nodes at ``addresses`` cannot bootstrap a cluster with this one."""
    silent, wrong = [], []
    for name, address in addresses.items():
        outcome = outcomes.get(address)
        place = f"{name} at {address}"
        if isinstance(outcome, RPCError):
            silent.append(place)
        elif isinstance(outcome, AccessDenied):
            wrong.append(f"{place}: {outcome.message}")
        elif isinstance(outcome, AnnounceResponse) and outcome.refusal is not None:
            wrong.append(f"{place}: {outcome.refusal}")
        elif isinstance(outcome, AnnounceResponse) and outcome.node_id != name:
            wrong.append(f"{place}: {outcome.node_id} answers there")
    return [f"it waits for an answer from {' and '.join(silent)}", *wrong] if silent else wrong
