"""The door through which a service, raftkit's own or a plugin's, reaches its node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from raftkit_core.services.forwarding import Forwarder
from raftkit_core.services.jobs import Job, Jobs
from raftkit_core.sessions.client import WRITE_TIMEOUT
from raftkit_core.types.ids import NodeId

Op = TypeVar("Op", bound=msgspec.Struct)


class ServiceHost:
    """What a service gets of its node. Times are in seconds."""

    def __init__(self, jobs: Jobs, forwarder: Forwarder) -> None:
        self._jobs = jobs
        self._forwarder = forwarder

    def handle(
        self, kind: type[Op], handler: Callable[[Op, float], Awaitable[Any]], result: Any, *, idempotent: bool = False
    ) -> None:
        """Let ``handler(operation, timeout)`` run the operations of the type ``kind``, a struct whose tag names it
        between nodes. ``result`` is the type that the handler returns. If the handler raises ``ForwardToLeader``, the
        leader gets the operation. An ``idempotent`` operation is sent again if its response is lost.

        Raises: PluginError if ``kind`` has no tag, or one that is taken.
        """
        self._forwarder.handle(kind, handler, result, idempotent=idempotent)

    def run(self, job: Job, name: str) -> None:
        """Run ``job()`` on this node, from its start until its shutdown. If the job fails, the node stops."""
        self._jobs.run(job, name)

    def on_close(self, close: Callable[[], Awaitable[None]]) -> None:
        """Await ``close()`` at the shutdown, for at most 15 s. The jobs have ended then, but the node still runs."""
        self._jobs.closers.append(close)

    async def call(self, operation: msgspec.Struct, timeout: float = WRITE_TIMEOUT) -> Any:
        """As ``Raft.call``."""
        return await self._forwarder.call(operation, timeout)

    async def ask(self, node: NodeId, operation: msgspec.Struct, timeout: float = WRITE_TIMEOUT) -> Any:
        """Run ``operation`` on the member ``node``, which may be this node, with one attempt.

        Raises: Unreachable; OutcomeUnknown; ForwardToLeader if ``node`` is no member; the operation's own errors.
        """
        return await self._forwarder.ask(node, operation, timeout)
