"""Checks that the cluster runs the class of a call, and has run its migrations, before the client sends it."""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any

from raftkit_core.admin.status import NodeStatus
from raftkit_core.client.migration_gate import Awaited, MigrationGate, deploy_is_unfinished, has_no_leader
from raftkit_core.errors import Overloaded, RaftError, RPCTimeout
from raftkit_http.client.endpoints import Endpoints

STATUS_POLL_SECONDS = 0.2


class ClassCheck(MigrationGate):
    """It asks only until a class has passed. ``ask_status`` takes a timeout."""

    def __init__(self, ask_status: Callable[[float], Awaitable[NodeStatus]], endpoints: Endpoints) -> None:
        super().__init__()
        self._ask_status = ask_status
        self._endpoints = endpoints
        self._asking = asyncio.Lock()
        self._machine: str | None = None
        """The name of the cluster's state machine, once a call of a class has made the client ask for it."""
        self._migrated: frozenset[str] | None = None
        """All that nodes have named in ``NodeStatus.migrated``; None if none has had that field."""
        self._status: NodeStatus | None = None
        """The last response."""
        self._asked_at = -inf

    def is_needed(self, request: object) -> bool:
        """Whether ``request``, which is any command or query, needs :meth:`check`. Any thread may call this."""
        return self._is_of_other_class(request) or self.holds(request)

    async def check(self, call: Any, timeout: float, refusal: type[RaftError]) -> float:
        """Return the rest of ``timeout``. Raises: ``refusal`` if the cluster runs another class; Overloaded if it lacks
        a migration; the errors of a request."""
        if self._is_of_other_class(call):
            timeout = await self._check_name(call, timeout, refusal)
        return await self.wait(call, timeout) if self.holds(call) else timeout

    def _is_of_other_class(self, request: object) -> bool:
        return getattr(request, "__machine__", None) not in (None, self._machine)

    async def _check_name(self, call: Any, timeout: float, refusal: type[RaftError]) -> float:
        """Otherwise another class with a method of the same name would run the call. Concurrent calls share one
        request."""
        now = asyncio.get_running_loop().time
        deadline = now() + timeout
        try:
            async with asyncio.timeout_at(deadline):
                await self._asking.acquire()
        except TimeoutError:
            raise RPCTimeout("no node has responded in time; nothing was sent", outcome="not_applied") from None
        try:
            if self._is_of_other_class(call):
                await self._ask(max(deadline - now(), 0.001))
        finally:
            self._asking.release()
        if self._is_of_other_class(call):
            raise refusal(
                f"the cluster runs {self._machine}, not {call.__machine__}; nothing was sent",
                hint="connect to another cluster, or start the nodes with this class as their state machine; several"
                " classes share a cluster as parts of one, and are called through it, as in App(client).jobs",
            )
        return max(deadline - now(), 0.001)

    async def _ask(self, timeout: float) -> None:
        self._asked_at = asyncio.get_running_loop().time()
        status = self._status = await self._ask_status(timeout)
        self._machine = status.state_machine
        if status.migrated is not None:
            self._migrated = frozenset(status.migrated).union(self._migrated or ())

    def _first_lacking(self, awaited: Awaited) -> str | None:
        migrated = self._migrated
        return None if migrated is None else next((each for each in awaited if each not in migrated), None)

    async def _look_again(self, seconds_left: float) -> None:
        """The pause counts from the last request, or calls with a shorter timeout would never ask again."""
        pause_seconds = max(self._asked_at + STATUS_POLL_SECONDS - asyncio.get_running_loop().time(), 0)
        await asyncio.sleep(pause_seconds)
        if self._status_of_leader() is None and (asked := self._endpoints.last_answered) is not None:
            self._endpoints.failed(asked)  # it may only be behind, so ask another node
        await self._ask(max(seconds_left - pause_seconds, 0.001))

    def _status_of_leader(self) -> NodeStatus | None:
        status = self._status
        return status if status is not None and status.leader == status.id and status.migrated is not None else None

    def _refusal(self, progress: str, title: str) -> RaftError:
        if (leader := self._status_of_leader()) is not None and leader.migration is not None:
            return Overloaded(f"nothing was done, because {leader.migration}", reason="migration")
        if (status := self._status) is not None and status.leader is None:
            return has_no_leader(status.id, title)
        return deploy_is_unfinished(title)
