"""Planted bugs in the check that detects whether the state machines of the nodes have diverged."""

from __future__ import annotations

from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.services.divergence.comparison import Comparison
from raftkit_core.system import outcomes
from raftkit_core.testing.simulation.mutants.mutant import Patch, mutant
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership


@mutant(
    "restore-forgets-the-hash",
    "safety",
    "runtime",
    "A node that has restored its state compares a hash of the later outcomes only.",
    profile="upgrades",
)
def _(patch: Patch) -> None:
    original = StateMachineWorker.place

    def place(self: StateMachineWorker, applied: LogId | None, membership: StoredMembership) -> None:
        original(self, applied, membership)
        self.history = outcomes.OutcomeHistory(self.applied_index, 0)

    patch.set(StateMachineWorker, "place", place)


@mutant("outcomes-are-all-equal", "liveness", "runtime", "Every kv command has the same outcome.", profile="upgrades")
def _(patch: Patch) -> None:
    patch.set(outcomes, "_kv_outcomes", lambda results: [0] * len(results))


@mutant("digests-are-not-compared", "liveness", "runtime", "The leader ignores the digests.", profile="upgrades")
def _(patch: Patch) -> None:
    patch.set(Comparison, "_judge_digests", lambda self, alarms, reports: alarms)
