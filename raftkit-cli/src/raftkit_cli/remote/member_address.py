"""Asks a member at its own address, which may have no TLS if the user has named a proxy that ends it.

A client that was given only ``https://`` addresses refuses such an address. Where no other node can answer for the
member, it is asked without the token. The caller must check who has answered, because the address may lead elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress

from raftkit_core.admin.client import ClusterClient
from raftkit_core.admin.status import NodeStatus
from raftkit_core.errors import AccessDenied, ConfigError

Anonymous = Callable[[str, str | None], ClusterClient]
"""Creates an unopened client without a token, for an address and a group."""


class MemberAddress:
    def __init__(self, client: ClusterClient, address: str, group: str, anonymous: Anonymous | None) -> None:
        self.address = address
        self.client: Callable[[], AbstractAsyncContextManager[ClusterClient]] = lambda: nullcontext(client)
        """Opens the client with which :meth:`status` has succeeded."""
        self._group = group
        self._anonymous = anonymous

    async def status(self, *, digest: bool = False) -> NodeStatus:
        try:
            async with self.client() as client:
                return await client.status_of(self.address, digest=digest)
        except ConfigError as error:
            if error.reason == "no_tls" and (anonymous := self._anonymous) is not None:
                self.client = lambda: anonymous(self.address, self._group)
                with suppress(AccessDenied):
                    return await self.status(digest=digest)
            raise
