"""Adds this node's client address to the membership if it is missing there, as in a cluster that was initialized with
peer addresses only."""

import asyncio
import logging

from raftkit_core.errors import RaftError
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.requests.host import ServiceHost
from raftkit_core.runtime.views import StateView
from raftkit_core.types.operations import SetClientAddress
from raftkit_core.util.shell_words import shell_word

log = logging.getLogger("raftkit.runtime")

ADDRESS_REQUEST_SECONDS = 5.0
"""Timeout of a request to the leader. It is also the pause after a refusal, which comes from a leader whose release
does not support the request."""


class ClientAddress:
    """Writes the client address of this node into the membership, through the leader, whenever none is there."""

    def __init__(self, host: ServiceHost, core: StateView, network: RaftNetworkFactory) -> None:
        self._host = host
        self._core = core
        self._network = network
        host.run(self._run, "client-address")

    async def _run(self) -> None:
        address = self._network.advertised().client
        logged = None
        while address is not None and self._core.fatal is None:  # without one, clients use the peer address
            known = self._known()
            if known is None:
                await asyncio.sleep(await self._ask(address))
                continue
            if known not in (address, logged):
                node_id = self._core.engine.config.id
                log.info(
                    "clients of %s are sent to %s, its own setting is %s; to change that: raftkit member rejoin %s"
                    " --client %s",
                    *(node_id, known, address, node_id, shell_word(address)),
                )
            logged = known
            # Check again later: moving a member may remove its client address.
            await asyncio.sleep(ADDRESS_REQUEST_SECONDS)

    def _known(self) -> str | None:
        """Return this node's client address from the committed membership; None if it has none there."""
        node = self._core.engine.state.membership.committed.membership.nodes.get(self._core.engine.config.id)
        return None if node is None else node.client

    async def _ask(self, address: str) -> float:
        """Ask the leader to record ``address``, if this node is a member. Returns the seconds until the next
        attempt."""
        engine = self._core.engine
        if engine.known_leader is not None and engine.config.id in engine.effective.nodes:
            try:
                await self._host.call(SetClientAddress(engine.config.id, address), ADDRESS_REQUEST_SECONDS)
            except RaftError as error:
                log.debug("the address for clients of %s is not in the membership yet: %s", engine.config.id, error)
                if not error.retryable:
                    return ADDRESS_REQUEST_SECONDS
        return self._core.config.heartbeat_interval_ms / 1000
