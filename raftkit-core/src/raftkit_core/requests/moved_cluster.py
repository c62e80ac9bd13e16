"""Lets the members of a cluster find each other after all their addresses have changed, by using the addresses in the
settings that the nodes were started with.

The addresses in the membership take precedence. All of them are replaced together, or none is. So a copy of a whole
cluster never calls a member of the original, and a member that is down is never called at an old address from a node's
settings, where a process with an outdated copy of its data may still run.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Protocol

from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.network.shared import address_of
from raftkit_core.requests.store_identity import Identity, in_use
from raftkit_core.runtime.views import LogView, PeersView
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Membership, Node, StoredMembership
from raftkit_core.types.messages import HelloResponse
from raftkit_core.util.hosts import is_on_this_machine

log = logging.getLogger("raftkit.runtime")

MEMBER_HELLO_TIMEOUT = 2.0
"""Seconds to wait for a member's response to the handshake before concluding that it is not at that address."""
LONE_PAUSES = (0, 2, 8, 30)
"""Seconds before each attempt of a sole voter. Its new name may take a while to resolve."""


class _View(LogView, PeersView, Protocol):
    pass


class MovedCluster:
    """Detects, on one node, that all members of its cluster have new addresses, and switches to them."""

    def __init__(self, core: _View, identity: Identity, network: RaftNetworkFactory) -> None:
        self._core = core
        self._identity = identity
        self._network = network
        self._canonical = network.canonical

    async def find(self, given: Mapping[NodeId, Node]) -> None:
        """Return once the membership has the members' current addresses. They may have been there already, arrive from
        a leader, or be taken from ``given``.

        Raises: StoreInUse if another process with this node's storage id answers at this node's former address;
        StorageError; Fatal.
        """
        engine = self._core.engine
        given = {node_id: self._canonical(node) for node_id, node in given.items()}
        if len(engine.effective.voter_ids) == 1:
            await self._find_alone(given)
            return
        while len(engine.effective.voter_ids) > 1 and self._names_new_addresses(given):
            self._core.check_running()
            if not engine.hears_leader(self._core.clock.monotonic()) and await self._try_move(given):
                return
            await asyncio.sleep(self._core.config.election_timeout_max_ms / 1000)

    async def _find_alone(self, given: Mapping[NodeId, Node]) -> None:
        """A sole voter leads without its address, which only later members need. So it soon gives up."""
        engine = self._core.engine
        for pause in LONE_PAUSES:
            await asyncio.sleep(pause)
            if engine.effective.voter_ids != (engine.config.id,) or not self._names_new_addresses(given):
                return
            if self._is_outdated(given[engine.config.id]):
                return
            self._core.check_running()
            if await self._try_move(given):
                return

    def _is_outdated(self, given: Node) -> bool:
        """Whether this node's recorded address is better than ``given``, even if it is silent. A node cannot always
        call itself at its public address, as behind NAT or before its name resolves."""
        engine = self._core.engine
        own = address_of(self._network)
        recorded = self._canonical(engine.effective.nodes[engine.config.id]).peer
        if own is not None and self._canonical(own).peer == recorded:
            return True
        return is_on_this_machine(given.peer) and not is_on_this_machine(recorded)

    def _names_new_addresses(self, given: Mapping[NodeId, Node]) -> bool:
        """Whether ``given`` has a new address for every member."""
        members = self._core.engine.effective
        return all(
            node_id in given and given[node_id].peer != self._canonical(node).peer
            for node_id, node in members.nodes.items()
        )

    async def _try_move(self, given: Mapping[NodeId, Node]) -> bool:
        """Switch to the given addresses if this node and a quorum respond there, and no member responds at its former
        address. Returns True if the addresses were switched or this node has not moved, and False if the caller must
        try again."""
        config = self._core.engine.config
        held = self._core.engine.state.membership.effective
        members = held.membership
        nodes = {node_id: given[node_id].with_store_of(node) for node_id, node in members.nodes.items()}
        before, after = await asyncio.gather(self._hello_responses(members.nodes), self._hello_responses(nodes))
        if config.id in before and before[config.id].store_id == config.store_id:
            former = members.nodes[config.id].peer
            if before.pop(config.id).start != self._identity.start:
                raise in_use(config.id, f"another process answers at {former}")
            # A sole voter that has begun to listen on all addresses still answers on loopback.
            leaves_loopback = is_on_this_machine(former) and not is_on_this_machine(nodes[config.id].peer)
            if not leaves_loopback or members.voter_ids != (config.id,):
                return True  # this node has not moved
        there = [node_id for node_id, response in after.items() if nodes[node_id].store_id in (None, response.store_id)]
        is_here = config.id in after and after[config.id].start == self._identity.start
        if before or not is_here or not members.is_quorum(there):
            return False
        await self._move(StoredMembership(held.log_id, Membership(members.configs, nodes)))
        return True

    async def _hello_responses(self, nodes: Mapping[NodeId, Node]) -> dict[NodeId, HelloResponse]:
        """Send a handshake (hello) to each of ``nodes`` at its address, and return the responses of those that
        answer."""
        who_answers = self._core.peers.who_answers
        timeout = MEMBER_HELLO_TIMEOUT * self._core.engine.config.timeout_factor
        hellos = await asyncio.gather(*(who_answers(node_id, node, timeout) for node_id, node in nodes.items()))
        return {node_id: response for node_id, response in zip(nodes, hellos, strict=True) if response is not None}

    async def _move(self, addresses: StoredMembership) -> None:
        """Switch to ``addresses`` for calling the members, and save them for restarts. They apply until the log has a
        newer membership."""
        await self._core.writer.in_turn(lambda: self._identity.save_addresses(addresses))
        self._core.notify(lambda now: self._core.engine.state.membership.move(addresses))
        log.warning("the cluster has moved: its members are called where the initial cluster names them")
