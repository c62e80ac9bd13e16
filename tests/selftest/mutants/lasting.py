"""Mutants that show only under a fault that never ends."""

from raftkit_core.engine.handlers.replication import ReplicationHandler
from raftkit_core.engine.leader import Leader
from raftkit_core.engine.parts import EngineParts
from raftkit_core.engine.progress import ProgressEntry
from raftkit_core.runtime.catch_up import CatchUp
from raftkit_core.runtime.disk_speed import DiskSpeed
from raftkit_core.services.health.leader_faults import LeaderFaults
from raftkit_core.types.messages import AppendEntriesResponse
from selftest.mutants.mutant import Patch, instead_of, mutant


@mutant("impatient-elections", "liveness", "engine")
def _(patch: Patch) -> None:
    """The timeouts of an election do not allow for slow disks."""
    patch.set(EngineParts, "backoff_factor", 1)


@mutant("endless-patience", "liveness", "engine")
def _(patch: Patch) -> None:
    """The timeouts stay stretched after the first commit of a term."""
    patch.set(EngineParts, "backoff_factor", 4)


@mutant("starving-leader-stays", "liveness", "engine")
@instead_of(ReplicationHandler, "_starves_a_quorum")
def _(self: ReplicationHandler, leader: Leader, now: float) -> bool:
    """A leader stays although only its heartbeats reach the followers."""
    return False


@mutant("slow-followers-depose", "liveness", "engine")
@instead_of(ReplicationHandler, "_has_got_nothing")
def _(self: ReplicationHandler, entry: ProgressEntry, response: AppendEntriesResponse) -> bool:
    """A leader steps down although its entries arrive, and are only stored late."""
    return True


@mutant("hanging-leader-stays", "liveness", "runtime", profile="lasting")
@instead_of(LeaderFaults, "_transfer_leadership_if_hanging")
async def _(self: LeaderFaults) -> None:
    """A leader stays although its state machine hangs."""


@mutant("slow-applies-depose", "liveness", "runtime", profile="lasting")
@instead_of(CatchUp, "applies_slowly")
def _(self: CatchUp, now: float) -> bool:
    """A slow leader transfers leadership to a voter that is just as slow."""
    return False


@mutant("slow-disk-stays", "liveness", "runtime", profile="lasting")
@instead_of(LeaderFaults, "_transfer_leadership_if_slow")
async def _(self: LeaderFaults) -> None:
    """A leader stays although its disk is much slower than the others'."""


@mutant("slow-disks-depose", "liveness", "runtime", profile="lasting")
def _(patch: Patch) -> None:
    """A leader with a slow disk transfers the leadership to a voter whose disk is just as slow."""
    patch.set(DiskSpeed, "mean", 0.0)


@mutant("hung-voter-furthers-terms", "liveness", "engine")
def _(patch: Patch) -> None:
    """A node campaigns and grants pre-votes although its disk has not even finished its last vote."""
    patch.set(EngineParts, "is_saving_vote", False)
