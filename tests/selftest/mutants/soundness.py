"""Mutants in the guards that keep a wrong state from spreading, and an unhealthy node from being promoted."""

from msgspec.structs import replace

from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.services.autopilot import health
from raftkit_core.services.divergence.comparison import Comparison
from raftkit_core.services.divergence.verdicts import Finding
from raftkit_core.types.ids import NodeId
from raftkit_core.types.soundness import flaws
from raftkit_core.types.space import Space
from selftest.mutants.mutant import Patch, mutant


@mutant("wrong-standby-is-promoted", "safety", "runtime", profile="soundness")
def _(patch: Patch) -> None:
    """Autopilot knows nothing of the comparison of states."""

    def finding(self: Comparison, node: NodeId) -> Finding:
        return Finding(replace(original(self, node).vitals, divergence=None), agrees=True)

    original = patch.set(Comparison, "finding", finding)


@mutant("full-standby-is-promoted", "safety", "runtime", profile="soundness")
def _(patch: Patch) -> None:
    """Autopilot ignores a member's disk space."""
    patch.set(health, "flaws", lambda vitals, **options: flaws(replace(vitals, space=Space()), **options))


@mutant("wrong-leader-sends-snapshots", "safety", "runtime", profile="soundness")
def _(patch: Patch) -> None:
    """A leader that was found wrong keeps leading, and sends its state to others."""
    patch.set(Comparison, "_must_not_lead", lambda self: False)
    patch.set(RaftCore, "_check_not_wrong", lambda self: None)
