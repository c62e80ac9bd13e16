"""One node that builds a snapshot on request, and the address at which it answers from this host."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager

from raftkit_core.admin.member_address import MemberAddress
from raftkit_core.admin.status import NodeStatus
from raftkit_core.errors import NoSpace, NotFound, StorageError, Unreachable, WaitTimeout

SNAPSHOT_POLL_SECONDS = 0.1
TRIES = 24
"""Requests after which an address is given up if only other nodes answer there."""
TRIGGER_SECONDS = 2.0
"""Behind a load balancer, a trigger may reach another node, so it is repeated this often."""


class Source:
    """The node that a snapshot is taken from."""

    def __init__(self, member: MemberAddress, status: NodeStatus) -> None:
        self._member = member
        self._is_balanced = False
        """Whether other nodes have answered at the address too."""
        self._deadline = 0.0
        self.is_outvoted = False
        """Whether to ask for the state although a majority has found it wrong."""
        self.status = status
        self.address = member.address

    @classmethod
    async def at(cls, member: MemberAddress, node: str, cluster_id: str | None) -> Source:
        """Return the member ``node`` of the cluster ``cluster_id``. Raises: Unreachable if another answers."""
        for tries in range(TRIES):
            status = await member.status()
            if (status.id, status.cluster_id) == (node, cluster_id):
                source = cls(member, status)
                source._is_balanced = tries > 0
                return source
        raise Unreachable(f"{node} is not the node that answers at {member.address}", outcome="not_applied")

    async def refresh(self) -> None:
        await asyncio.sleep(SNAPSHOT_POLL_SECONDS)
        again = await self.at(self._member, self.status.id, self.status.cluster_id)
        self.status, self._is_balanced = again.status, self._is_balanced or again._is_balanced

    @asynccontextmanager
    async def reading(self) -> AsyncIterator[AsyncIterator[bytes]]:
        async with aclosing(self._chunks()) as chunks:
            yield chunks

    async def _chunks(self) -> AsyncGenerator[bytes]:
        options = {"outvoted": True} if self.is_outvoted else {}  # a plugin's client may lack the parameter
        while True:
            try:
                async with (
                    self._member.client() as client,
                    aclosing(client.read_snapshot(self.address, **options)) as chunks,
                ):
                    async for chunk in chunks:
                        yield chunk
                return
            except WaitTimeout as error:  # a later trigger has begun another build
                if error.reason != "building" or asyncio.get_running_loop().time() >= self._deadline:
                    raise

    async def verify_snapshot(self) -> None:
        """Begin a download. The node first verifies its snapshot, and replaces it if it is damaged."""
        async with self.reading() as chunks:
            await anext(chunks, None)

    async def build_snapshot(self, wait_s: float) -> None:
        """Wait until the node has a snapshot of everything that it has applied, and trigger one if necessary."""
        goal = self.status.applied
        now = asyncio.get_running_loop().time
        if goal is None:
            raise NotFound(f"{self.status.id} has applied nothing yet", hint="raftkit status")
        self._deadline = now() + wait_s
        asked_at = None
        failures = self.status.snapshot_failures
        while self.status.snapshot is None or self.status.snapshot < goal:
            if asked_at is None:  # later, the snapshot itself takes the space
                self._check_space()
            if self.status.snapshot_failures > failures and self.status.snapshot_error is not None:
                message = f"{self.status.id} cannot build a snapshot: {self.status.snapshot_error}"
                raise StorageError(
                    message, subject="snapshot", hint="fix the cause; the node keeps running, and tries again"
                )
            if now() >= self._deadline:
                message = f"{self.status.id} wrote no snapshot within {wait_s:.3g} s"
                raise WaitTimeout(message, hint="raftkit status", outcome="not_applied", reason="no_snapshot")
            if asked_at is None or (self._is_balanced and now() - asked_at > TRIGGER_SECONDS):
                for _ in range(len(self.status.members) if self._is_balanced else 1):
                    async with self._member.client() as client:
                        await client.trigger_snapshot(self.address)
                asked_at = now()
            await self.refresh()

    def _check_space(self) -> None:
        space = self.status.space
        if space.needed_bytes and space.free_bytes is not None and space.free_bytes < (space.state_bytes or 0):
            raise NoSpace(f"{self.status.id} {space.describe_disk()}", hint="save on another node")
