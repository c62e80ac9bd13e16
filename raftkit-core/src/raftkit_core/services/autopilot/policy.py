"""Reads and writes autopilot's replicated state: the policy and the barred ids."""

from collections.abc import Collection, Iterable

from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.views import LoopView
from raftkit_core.system.commands import SetBarred, SetPolicy
from raftkit_core.system.machine import AUTOPILOT_LEVEL, SYSTEM_MACHINE, system_payload
from raftkit_core.types.autopilot import AutopilotPolicy
from raftkit_core.types.ids import NodeId


class PolicyStore:
    """The policy and the barred ids, as far as this node has applied the log."""

    def __init__(self, core: LoopView, identity: Identity) -> None:
        self._core = core
        self._identity = identity
        self._writes = 0
        """Number of this node's writes that wait for their result."""
        self._written = (0, -1)
        """The period as leader, and the end of the log when the last write here ended."""
        self.listed: Collection[NodeId] = ()
        """The ids that this node admits whatever the policy says: its ``initial_cluster``."""
        self.held: str | None = None
        """Why autopilot is off while this node leads, whatever the log says."""

    @property
    def policy(self) -> AutopilotPolicy | None:
        """The policy in force; None while autopilot is off."""
        return None if self.held else self._core.worker.system.autopilot.policy_of(self._identity.current.cluster_id)

    @property
    def is_unset(self) -> bool:
        """Whether autopilot was never turned on or off in this cluster. A restored or recovered one is new."""
        return self._core.worker.system.autopilot.cluster_id != self._identity.current.cluster_id

    @property
    def was_ever_on(self) -> bool:
        return bool(self._core.worker.system.autopilot.cluster_id)

    @property
    def barred(self) -> list[NodeId]:
        """The ids that an operator has removed. An id is barred before its removal, which may fail, so a bar counts
        only while the id is not a member."""
        members = self._core.engine.effective.nodes
        return sorted(node_id for node_id in self._core.worker.system.autopilot.barred if node_id not in members)

    @property
    def is_current(self) -> bool:
        """Leader only: whether the log has no change of this state that is still to be applied."""
        period, index = self._written
        is_applied = period != self._core.engine.period or self._core.worker.applied_index >= index
        return self._core.leading.is_ready and is_applied and not self._writes

    async def set_policy(self, policy: AutopilotPolicy | None, timeout: float) -> None:
        """Leader only. Raises: what a write raises."""
        await self._write(SetPolicy(self._identity.current.cluster_id or "", policy), timeout)

    async def set_barred(self, ids: Iterable[NodeId], timeout: float, *, is_barred: bool) -> None:
        """Leader only: bar ``ids``, or lift their bars. Writes nothing if that would change nothing. Raises: what a
        write raises."""
        barred = self._core.worker.system.autopilot.barred
        changed = tuple(sorted(node_id for node_id in ids if (node_id in barred) != is_barred))
        if changed:
            await self._write(SetBarred(changed, is_barred), timeout)

    async def _write(self, command: SetPolicy | SetBarred, timeout: float) -> None:
        if self._core.worker.system.level(SYSTEM_MACHINE) < AUTOPILOT_LEVEL:
            return  # autopilot cannot be on
        self._writes += 1
        try:
            await self._core.propose(system_payload(command), timeout)
        finally:
            self._writes -= 1
            self._written = (self._core.engine.period, self._core.engine.state.log.last_index)
