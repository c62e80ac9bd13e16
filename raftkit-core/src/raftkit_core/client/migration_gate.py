"""Keeps a call in its caller's process until the cluster has run the migrations of the caller's class.

Otherwise the earlier release would store the call's values, and the migration would convert them once more. Data never
loses a migration while a release with it leads. So the check needs no mark on the call, and no help from the leader.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping

from raftkit_core.errors import Overloaded, QuorumNotEnough, RaftError

RESERVED_SECONDS = 0.25
"""The end of a timeout, at most a quarter, is kept for the call itself. If it were sent later, its outcome would be
unknown."""

type Awaited = Mapping[str, str]
"""See ``Schema.awaited_migrations``."""


class MigrationGate(ABC):
    """The gate of one node or client."""

    def __init__(self) -> None:
        self._in_order = asyncio.Lock()
        self._waiting = 0

    @abstractmethod
    def _first_lacking(self, awaited: Awaited) -> str | None:
        """The first key of ``awaited`` whose migration is not known to have run."""

    @abstractmethod
    async def _look_again(self, seconds_left: float) -> None:
        """Pause, and learn the news. Raises: what must end the wait at once."""

    @abstractmethod
    def _refusal(self, progress: str, title: str) -> RaftError:
        """The error for a call that has waited in vain for this migration."""

    def holds(self, request: object) -> bool:
        """Whether ``request``, which is any command or query, must :meth:`wait`. None may overtake one that waits."""
        awaited: Awaited | None = getattr(request, "__migrations__", None)
        return bool(awaited and (self._waiting or self._first_lacking(awaited)))

    async def wait(self, request: object, timeout: float) -> float:
        """Return the time that is left for the call. Raises: only errors after which nothing has happened."""
        awaited: Awaited = getattr(request, "__migrations__", {})
        now = asyncio.get_running_loop().time
        deadline = now() + timeout
        self._waiting += 1
        try:
            async with asyncio.timeout(timeout - min(timeout / 4, RESERVED_SECONDS)), self._in_order:
                while self._first_lacking(awaited):
                    await self._look_again(deadline - now())
        except TimeoutError:
            if progress := self._first_lacking(awaited):
                raise self._refusal(progress, awaited[progress]) from None
            raise Overloaded("earlier calls wait for a migration; nothing was done", reason="migration") from None
        finally:
            self._waiting -= 1
        return max(deadline - now(), 0.001)


def has_no_leader(node: str, title: str) -> QuorumNotEnough:
    message = f"{node} knows no leader, and its data lacks {title.removesuffix(',')}; nothing was done"
    return QuorumNotEnough(message, hint="start the missing nodes, or look at: raftkit status")


def deploy_is_unfinished(title: str) -> Overloaded:
    return Overloaded(
        f"{title} is pending until all nodes have this release; nothing was done",
        hint="if some lack it, upgrade them, or install the earlier release here; raftkit health says more",
        reason="migration",
    )
