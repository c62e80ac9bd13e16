"""Planted bugs in the guards that keep a wrong state from spreading, and an unsound node from being promoted."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.services.autopilot import health
from raftkit_core.services.divergence.comparison import Comparison
from raftkit_core.services.divergence.verdicts import Finding
from raftkit_core.testing.simulation.mutants.mutant import Patch, mutant
from raftkit_core.types.ids import NodeId
from raftkit_core.types.soundness import flaws
from raftkit_core.types.space import Space

_Plant = Callable[[Patch], None]


def _planted(id: str, what: str) -> Callable[[_Plant], _Plant]:
    return mutant(id, "safety", "runtime", what, profile="soundness")


@_planted("wrong-standby-is-promoted", "Autopilot knows nothing of the comparison of states.")
def _(patch: Patch) -> None:
    def finding(self: Comparison, node: NodeId) -> Finding:
        return Finding(replace(original(self, node).vitals, divergence=None), agrees=True)

    original = patch.set(Comparison, "finding", finding)


@_planted("full-standby-is-promoted", "Autopilot ignores a member's disk space.")
def _(patch: Patch) -> None:
    patch.set(health, "flaws", lambda vitals: flaws(replace(vitals, space=Space())))


@_planted("wrong-leader-sends-snapshots", "A leader that was found wrong keeps leading, and sends its state to others.")
def _(patch: Patch) -> None:
    patch.set(Comparison, "_must_not_lead", lambda self: False)
    patch.set(RaftCore, "_check_not_wrong", lambda self: None)
