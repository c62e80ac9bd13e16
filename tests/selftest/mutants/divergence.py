"""Mutants in the check that detects whether the state machines of the nodes have diverged."""

from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.services.divergence.comparison import Comparison
from raftkit_core.system import outcomes
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership
from selftest.mutants.mutant import Original, Patch, around, mutant


@mutant("restore-forgets-the-hash", "safety", "runtime", profile="upgrades")
@around(StateMachineWorker, "place")
def _(original: Original[None], self: StateMachineWorker, applied: LogId | None, membership: StoredMembership) -> None:
    """A node that has restored its state compares a hash of the later outcomes only."""
    original(self, applied, membership)
    self.history = outcomes.OutcomeHistory(self.applied_index, 0)


@mutant("outcomes-are-all-equal", "liveness", "runtime", profile="upgrades")
def _(patch: Patch) -> None:
    """Every kv command has the same outcome."""
    patch.set(outcomes, "_kv_outcomes", lambda results: [0] * len(results))


@mutant("digests-are-not-compared", "liveness", "runtime", profile="upgrades")
def _(patch: Patch) -> None:
    """The leader ignores the digests."""
    patch.set(Comparison, "_compare_digests", lambda self, alarms, reports: alarms)
