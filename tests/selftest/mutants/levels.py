"""Mutants in state machine levels: the feature versions that keep nodes with different releases consistent."""

from typing import Any

from raftkit_core.requests.envelopes import Envelopes
from raftkit_core.runtime.batches import BatchMaker
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.services.level_raising import LevelRaising
from raftkit_core.state_machine.levels import Levels
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.testing.simulation.sim_machine import Cells, Release1, Release3
from raftkit_core.types.kv import Put
from selftest.mutants.mutant import Original, Patch, around, mutant


@mutant("level-rises-early", "safety", "runtime", profile="upgrades")
def _(patch: Patch) -> None:
    """A leader raises the level as soon as its own release supports the next one."""

    async def prepare(self: LevelRaising, member: str, raised: dict[str, int]) -> None:
        return

    patch.set(ClusterLevels, "_behind", lambda self, name, level: [])
    patch.set(LevelRaising, "_prepare", prepare)


@mutant("level-never-rises", "liveness", "runtime", profile="upgrades")
def _(patch: Patch) -> None:
    """No leader raises the level although every member supports the next one."""
    patch.set(ClusterLevels, "next", lambda self: {})


@mutant("older-code-comes-back", "safety", "runtime", profile="upgrades")
def _(patch: Patch) -> None:
    """A node may start with a release that is too old for the cluster's level, and loses new fields of snapshots."""
    patch.set(Levels, "check", lambda self, level: None)
    patch.set(ClusterLevels, "_compare", lambda self, name, peer, mine, theirs: None)


@mutant("newer-programs-unchecked", "safety", "runtime", profile="upgrades")
def _(patch: Patch) -> None:
    """Commands of newer programs are appended without checking that every member can read them."""
    patch.set(Envelopes, "as_read_here", lambda self, body, command, is_once: body)


@mutant("results-as-the-code-has-them", "safety", "runtime", profile="upgrades")
def _(patch: Patch) -> None:
    """Sessions store results with the fields of the node's own release."""
    patch.set(BatchMaker, "_encode_result", lambda self, result: self._machine.codec.encode_result(result))


@mutant("level-lost-in-a-snapshot", "safety", "runtime", profile="upgrades")
@around(StateMachineWorker, "place")
def _(original: Original[None], self: StateMachineWorker, *at: Any) -> None:
    """After a restored snapshot the state machine keeps its previous level."""
    level = self.machine.cluster_level
    original(self, *at)
    self.machine.cluster_level = level


@mutant("snapshot-loses-new-fields", "safety", "runtime", profile="upgrades")
@around(Release1, "snapshot")
def _(original: Original[Any], self: Release1) -> Any:
    """Snapshots contain only the fields of the first release."""
    whole = self.state
    self.state = Cells(whole.cells)
    try:
        return original(self)
    finally:
        self.state = whole


@mutant("machine-ignores-the-level", "safety", "runtime", profile="upgrades")
def _(patch: Patch) -> None:
    """A newer release applies commands in its new way before every member does."""
    original = Release3.counts
    patch.set(Release3, "counts", lambda self, command: original(self, command) or isinstance(command, Put))
