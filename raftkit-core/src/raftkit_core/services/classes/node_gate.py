"""Holds the calls of the program around a node until that node's data has their migrations."""

import asyncio

from raftkit_core.client.migration_gate import Awaited, MigrationGate, deploy_is_unfinished, has_no_leader
from raftkit_core.errors import Overloaded, RaftError
from raftkit_core.replicated.running.migration_state import MigrationState
from raftkit_core.runtime.overload import EMBEDDED, current_caller
from raftkit_core.runtime.views import QueueView

GATE_POLL_SECONDS = 0.02


class NodeGate(MigrationGate):
    def __init__(self, core: QueueView, migrations: MigrationState) -> None:
        super().__init__()
        self._core = core
        self._migrations = migrations

    def holds(self, request: object) -> bool:
        """A call in JSON never waits, although this node's class has decoded it: its caller's release is unknown."""
        return super().holds(request) and current_caller.get() is EMBEDDED

    async def wait(self, request: object, timeout: float) -> float:
        try:
            return await super().wait(request, timeout)
        except Overloaded:
            if self._migrations.failure is not None:  # or a caller that retries at once would block the event loop
                await asyncio.sleep(min(GATE_POLL_SECONDS, timeout / 4))
            raise

    def _first_lacking(self, awaited: Awaited) -> str | None:
        return self._migrations.first_lacking(awaited)

    async def _look_again(self, seconds_left: float) -> None:
        self._core.check_running()
        if self._migrations.failure is not None and self._migrations.pending is not None:
            raise self._migrations.refusal()
        await asyncio.sleep(GATE_POLL_SECONDS)

    def _refusal(self, progress: str, title: str) -> RaftError:
        core = self._core
        engine = core.engine
        own = engine.config.id
        if not engine.effective.configs:
            return core.contact.no_cluster()
        if engine.known_leader is None:
            return has_no_leader(own, title)
        if core.contact.catch_up.is_behind(core.clock.monotonic()):
            message = f"{own} is catching up, and its data lacks {title.removesuffix(',')}; nothing was done"
            return Overloaded(message, hint="try again later, or ask another node", reason="migration")
        has_begun = engine.is_leader or progress in core.worker.system.stored_types
        if has_begun and self._migrations.pending is not None:
            return self._migrations.refusal()
        return deploy_is_unfinished(title)
