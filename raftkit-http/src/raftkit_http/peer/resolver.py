"""Resolves the host names of peers, so that an election does not depend on the name server."""

import asyncio
import errno
import logging
import socket
from collections.abc import Collection
from dataclasses import dataclass, field

from aiohttp.abc import AbstractResolver, ResolveResult

from raftkit_http.client.resolver import DetachedResolver
from raftkit_http.protocol.settings import IpNetwork, why_refused

logger = logging.getLogger("raftkit_http.network")

LOOKUP_INTERVAL_SECONDS = 1.0
"""A known name is looked up at most this often."""
LOOKUP_WAIT_SECONDS = 0.1
"""How long a connection waits for the lookup of a known name."""
REFRESH_SECONDS = 10.0
"""How often the names of all peers are looked up, including those that this node has no reason to call."""


class AllowedAddresses(DetachedResolver):
    """Drops the IP addresses that are not allowed for a member, such as the link-local address of a cloud's metadata
    service."""

    def __init__(self, networks: tuple[IpNetwork, ...]) -> None:
        self._networks = networks

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        found = await super().resolve(host, port, family)
        allowed = [address for address in found if why_refused(address["host"], self._networks) is None]
        if not allowed:
            raise OSError(errno.EACCES, f"{host} has no address that a member may have")
        return allowed


@dataclass
class _Name:
    addresses: list[ResolveResult] = field(default_factory=list)
    """The result of the last lookup that succeeded."""
    error: OSError | None = None
    """The error of the last lookup."""
    asked_at: float = float("-inf")
    lookup: asyncio.Task[None] | None = None


class LastKnownAddresses(AbstractResolver):
    """Gives a name's last known addresses while ``resolver`` fails or is silent. An outdated address does no harm,
    because the handshake checks which node answers there."""

    def __init__(self, resolver: AbstractResolver) -> None:
        self._resolver = resolver
        self._names: dict[tuple[str, int], _Name] = {}

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        name = self._refreshed(host, port)
        if name.lookup is not None:
            left = name.asked_at + LOOKUP_WAIT_SECONDS - asyncio.get_running_loop().time()
            await asyncio.wait([name.lookup], timeout=max(left, 0) if name.addresses else None)
        if not name.addresses:
            raise name.error or OSError("the HTTP transport is closed")
        return list(name.addresses)

    def learn(self, host: str, port: int) -> None:
        """Look up a name in the background, unless it was looked up before."""
        if (host, port) not in self._names:
            self._refreshed(host, port)

    def keep(self, wanted: Collection[tuple[str, int]]) -> None:
        """Look up the ``wanted`` hosts and ports again in the background, and forget the others."""
        self._names = {key: name for key, name in self._names.items() if key in wanted or name.lookup is not None}
        for host, port in wanted:
            self._refreshed(host, port)

    def _refreshed(self, host: str, port: int) -> _Name:
        loop = asyncio.get_running_loop()
        name = self._names.setdefault((host, port), _Name())
        is_fresh = bool(name.addresses) and loop.time() - name.asked_at < LOOKUP_INTERVAL_SECONDS
        if name.lookup is None and not is_fresh:
            name.asked_at = loop.time()
            name.lookup = asyncio.Task(self._look_up(name, host, port), name=f"resolve {host}")
        return name

    async def _look_up(self, name: _Name, host: str, port: int) -> None:
        try:
            name.addresses = await self._resolver.resolve(host, port, socket.AF_UNSPEC)
            name.error = None
        except OSError as error:
            if name.addresses and name.error is None:
                logger.warning("%s cannot be resolved, so its last address stays in use: %s", host, error)
            name.error = error
        finally:
            name.lookup = None

    async def close(self) -> None:
        if lookups := [name.lookup for name in self._names.values() if name.lookup and name.lookup.cancel()]:
            await asyncio.wait(lookups)
