"""Asks a member at its own address, which may have no TLS if the user has named a proxy that ends it.

A client that was given only ``https://`` addresses refuses such an address. Where no other node can answer for the
member, it is asked without the token. The caller must check who has answered, because the address may lead elsewhere.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Protocol

from raftkit_core.admin.status import NodeReport, NodeStatus
from raftkit_core.errors import AccessDenied, ConfigError
from raftkit_core.types.autopilot import AutopilotStatus


class Nodes(Protocol):
    """What backups and health checks need of a client, or of an embedded node."""

    async def status(self, *, digest: bool = False) -> NodeStatus: ...
    async def status_of(self, address: str, *, digest: bool = False) -> NodeStatus: ...
    async def survey(self) -> list[NodeReport]: ...
    async def autopilot_status(self) -> AutopilotStatus: ...
    async def trigger_snapshot(self, address: str | None = None) -> None: ...
    def read_snapshot(self, address: str | None = None, *, outvoted: bool = False) -> AsyncGenerator[bytes]: ...


Anonymous = Callable[[str, str | None], AbstractAsyncContextManager[Nodes]]
"""Creates an unopened client without a token, for an address and a group."""


class MemberAddress:
    def __init__(self, client: Nodes, address: str, group: str, anonymous: Anonymous | None) -> None:
        self.address = address
        self.client: Callable[[], AbstractAsyncContextManager[Nodes]] = lambda: nullcontext(client)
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


def is_about_ca(hint: str | None) -> bool:
    """Whether ``hint`` tells the user to name the CA of the nodes, or to use the secret that it comes from."""
    return any(phrase in (hint or "") for phrase in ("ca=FILE", "--cacert", "a cluster the same secret"))
