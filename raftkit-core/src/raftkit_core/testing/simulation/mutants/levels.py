"""Planted bugs in state machine levels: the feature versions that keep nodes with different releases consistent."""

from __future__ import annotations

from typing import Any

from raftkit_core.runtime.batches import BatchMaker
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.services.level_raising import LevelRaising
from raftkit_core.services.writes import Envelopes
from raftkit_core.state_machine.levels import Levels
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.testing.simulation.mutants.mutant import Patch, mutant
from raftkit_core.testing.simulation.sim_machine import Cells, Release1, Release3
from raftkit_core.types.kv import Put


@mutant(
    "level-rises-early",
    "safety",
    "runtime",
    "A leader raises the level as soon as its own release supports the next one.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    async def prepare(self: LevelRaising, member: str, raised: dict[str, int]) -> None:
        return

    patch.set(ClusterLevels, "_behind", lambda self, name, level: [])
    patch.set(LevelRaising, "_prepare", prepare)


@mutant(
    "level-never-rises",
    "liveness",
    "runtime",
    "No leader raises the level although every member supports the next one.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    patch.set(ClusterLevels, "next", lambda self: {})


@mutant(
    "older-code-comes-back",
    "safety",
    "runtime",
    "A node may start with a release that is too old for the cluster's level, and loses new fields of snapshots.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    patch.set(Levels, "check", lambda self, level: None)
    patch.set(ClusterLevels, "_compare", lambda self, name, peer, mine, theirs: None)


@mutant(
    "newer-programs-unchecked",
    "safety",
    "runtime",
    "Commands of newer programs are appended without checking that every member can read them.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    patch.set(Envelopes, "as_read_here", lambda self, body, command, is_once: body)


@mutant(
    "results-as-the-code-has-them",
    "safety",
    "runtime",
    "Sessions store results with the fields of the node's own release.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    patch.set(BatchMaker, "_encode_result", lambda self, result: self._machine.codec.encode_result(result))


@mutant(
    "level-lost-in-a-snapshot",
    "safety",
    "runtime",
    "After a restored snapshot the state machine keeps its previous level.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    original = StateMachineWorker.place

    def place(self: StateMachineWorker, *at: Any) -> None:
        level = self.machine.cluster_level
        original(self, *at)
        self.machine.cluster_level = level

    patch.set(StateMachineWorker, "place", place)


@mutant(
    "snapshot-loses-new-fields",
    "safety",
    "runtime",
    "Snapshots contain only the fields of the first release.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    original = Release1.snapshot

    def snapshot(self: Release1) -> Any:
        whole = self.state
        self.state = Cells(whole.cells)
        try:
            return original(self)
        finally:
            self.state = whole

    patch.set(Release1, "snapshot", snapshot)


@mutant(
    "machine-ignores-the-level",
    "safety",
    "runtime",
    "A newer release applies commands in its new way before every member does.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    original = Release3.counts
    patch.set(Release3, "counts", lambda self, command: original(self, command) or isinstance(command, Put))
