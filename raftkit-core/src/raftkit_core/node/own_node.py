"""Lets backups and health checks use an embedded node as they use a client."""

from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from typing import Any

from raftkit_core.admin.status import NodeReport, NodeStatus
from raftkit_core.errors import NotFound, Unreachable
from raftkit_core.node.admin import RaftAdmin
from raftkit_core.services.status import SURVEY_SECONDS
from raftkit_core.types.autopilot import AutopilotStatus
from raftkit_core.util.tasks import clean_up


class OwnNode:
    """It asks other members over the nodes' own connections, and has only this node's snapshot."""

    def __init__(self, raft: RaftAdmin, autopilot_status: Callable[[], Coroutine[Any, Any, AutopilotStatus]]) -> None:
        raft._core.check_running()
        self._raft = raft
        self.status, self.autopilot_status = raft.status, autopilot_status

    async def survey(self) -> list[NodeReport]:
        return await self._raft._services.status.survey({}, SURVEY_SECONDS)

    async def status_of(self, address: str, *, digest: bool = False) -> NodeStatus:
        raft = self._raft
        there = [name for name, node in raft._core.engine.effective.nodes.items() if node.client_address == address]
        if raft.id in (address, *there):
            return await raft.status()
        report = await raft._services.status.ask(there[0], 0, SURVEY_SECONDS) if there else None
        if report is None or report.status is None:
            raise Unreachable((report and report.error) or f"{raft.id} knows no member at {address}")
        return report.status

    async def trigger_snapshot(self, address: str | None = None) -> None:
        self._raft.trigger().snapshot()

    async def read_snapshot(self, address: str | None = None, *, outvoted: bool = False) -> AsyncGenerator[bytes]:
        self._raft._core.check_readable()
        if (source := await self._raft.get_snapshot()) is None:
            raise NotFound(f"{self._raft.id} has no snapshot yet")
        try:
            async with aclosing(source.open(0)) as chunks:  # type: ignore[type-var]
                async for chunk in chunks:
                    yield chunk
        finally:
            await clean_up(source.close())
