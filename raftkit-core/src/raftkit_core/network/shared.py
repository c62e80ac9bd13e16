"""Transports that the nodes of several Raft groups share. Each transport is closed when the last node that uses it
stops."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from weakref import WeakKeyDictionary

from raftkit_core.network.interface import RaftNetworkFactory


class SharedNetworks:
    """The shared transports of one event loop, each with the nodes that use it."""

    def __init__(self) -> None:
        self._users: dict[RaftNetworkFactory, set[int]] = {}
        self._by_address: dict[Hashable, RaftNetworkFactory] = {}

    def at(self, address: Hashable, make: Callable[[], RaftNetworkFactory]) -> RaftNetworkFactory:
        """Return the transport that a running node already uses at ``address``. If there is none, create one with
        ``make``."""
        found = self._by_address.get(address)
        if found is None or found not in self._users:
            found = self._by_address[address] = make()
        return found

    def use(self, network: RaftNetworkFactory, user: object) -> None:
        """Keep ``network`` open until ``user`` calls :meth:`leave`."""
        self._users.setdefault(network, set()).add(id(user))

    async def leave(self, network: RaftNetworkFactory, user: object) -> None:
        """Close ``network`` if nobody else uses it. Idempotent."""
        users = self._users.get(network, set())
        users.discard(id(user))
        if not users:
            self._users.pop(network, None)
            self._by_address = {address: used for address, used in self._by_address.items() if used is not network}
            await network.close()


_of_loops: WeakKeyDictionary[asyncio.AbstractEventLoop, SharedNetworks] = WeakKeyDictionary()


def shared_networks() -> SharedNetworks:
    """Return the shared transports of the running event loop."""
    return _of_loops.setdefault(asyncio.get_running_loop(), SharedNetworks())
