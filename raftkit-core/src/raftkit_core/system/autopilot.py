"""The replicated state of autopilot, which is part of the system machine."""

import msgspec
from msgspec.structs import replace

from raftkit_core.system.commands import SetBarred, SetPolicy
from raftkit_core.types.autopilot import AutopilotPolicy
from raftkit_core.types.ids import NodeId

BARRED_KEPT = 1024
"""Above this many barred ids, the oldest are forgotten."""


class AutopilotState(msgspec.Struct, frozen=True):
    """The policy, the id of the cluster that set it ("" if none ever did), and the barred ids, oldest first."""

    cluster_id: str = ""
    policy: AutopilotPolicy | None = None
    barred: tuple[NodeId, ...] = ()

    def policy_of(self, cluster_id: str | None) -> AutopilotPolicy | None:
        """The policy in force. A restored or recovered cluster has a new id, so its autopilot is off."""
        return self.policy if cluster_id == self.cluster_id else None

    def after(self, command: SetPolicy | SetBarred) -> AutopilotState:
        if isinstance(command, SetPolicy):
            return replace(self, cluster_id=command.cluster_id, policy=command.policy)
        others = tuple(node_id for node_id in self.barred if node_id not in command.ids)
        return replace(self, barred=(others + command.ids)[-BARRED_KEPT:] if command.is_barred else others)
