"""Mutants in the repair of damaged files, and in the conditions under which a node sets its data aside."""

from collections.abc import Sequence
from typing import Any

from raftkit_core.engine.engine import Engine
from raftkit_core.engine.handlers.membership import MembershipHandler
from raftkit_core.errors import StorageError
from raftkit_core.node import parts
from raftkit_core.services.autopilot.driver import Autopilot
from raftkit_core.services.damage import repair
from raftkit_core.services.damage.rejoin import Rejoiner
from raftkit_core.services.damage.repair import Repair
from raftkit_core.storage import memory
from raftkit_core.storage.data_folder import DataFolder
from raftkit_core.types.soundness import LOG, SNAPSHOT
from raftkit_core.types.space import UsesDisk
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


def _stop_for(patch: Patch, stopping: str) -> None:
    def found(self: Repair, part: str, error: StorageError) -> None:
        self._core.fail(error) if part == stopping else original(self, part, error)

    original = patch.set(Repair, "found", found)


@mutant("snapshot-is-not-repaired", "safety", "runtime", profile="damage")
def _(patch: Patch) -> None:
    """A running node stops when it cannot read its snapshot."""
    _stop_for(patch, SNAPSHOT)


@mutant("log-is-not-repaired", "safety", "runtime", profile="damage")
def _(patch: Patch) -> None:
    """A running node stops when it finds damage in its log."""
    _stop_for(patch, LOG)


@mutant("repair-is-not-checked", "safety", "runtime", profile="damage")
def _(patch: Patch) -> None:
    """A repair counts without a check of the new files."""

    def only_in_the_background(name: str) -> None:
        async def check(*arguments: Any) -> Any:
            return arguments[-1] is repair._no_pause or await original(*arguments)

        original = patch.set(repair, name, check)

    only_in_the_background("check_log")
    only_in_the_background("check_snapshot")


@mutant("damaged-snapshot-is-sent", "safety", "runtime", profile="damage")
@instead_of(memory.MemorySnapshotStorage, "source")
async def _(self: memory.MemorySnapshotStorage) -> Any:
    """A snapshot is not checked again before it is sent."""
    return None if self.disk.snapshot is None else memory._MemorySource(*self.disk.snapshot)


@mutant("damaged-node-stays-down", "liveness", "runtime", profile="damage")
@instead_of(Rejoiner, "after_failed_start")
async def _(*arguments: object) -> None:
    """A node that cannot start never rejoins by itself."""


@mutant("rejoin-without-a-quorum", "safety", "runtime", profile="damage")
@instead_of(Autopilot, "_commit_without")
async def _(*arguments: object) -> tuple[None, bool]:
    """A leader lets a node set its data aside without committing an entry first."""
    return None, False


@mutant("confirmations-add-up", "safety", "runtime", profile="damage")
@instead_of(DataFolder, "may_be_set_aside")
def _(self: DataFolder) -> bool:
    """A store that is about to be set aside counts in the confirmation for another."""
    return False


@mutant("new-voters-ignore-a-rejoin", "safety", "runtime", profile="damage")
@instead_of(MembershipHandler, "_lost_data")
def _(*arguments: object) -> None:
    """A change of voters counts on a store that is about to be set aside."""


@mutant("rejoin-after-any-error", "safety", "runtime", profile="damage")
@around(Rejoiner, "after_failed_start")
async def _(original: Original[Any], self: Rejoiner, node_id: str, identity: Any, error: StorageError) -> None:
    """Every storage error at a start counts as damage."""
    error.is_damage = True
    await original(self, node_id, identity, error)


@mutant("rejoin-during-a-rejoin", "safety", "runtime", profile="damage")
@instead_of(DataFolder, "_obstacle")
def _(self: DataFolder, adapters: Sequence[UsesDisk], reserve_bytes: int) -> str | None:
    """A node sets its data aside although an earlier rejoin is unfinished."""
    return self.lack_of_space(adapters, reserve_bytes)


@mutant("new-store-may-bootstrap", "safety", "runtime", profile="damage")
@around(parts, "open_identity")
def _(original: Original[Any], *arguments: object) -> Any:
    """The first write of the store that follows a set-aside does not say that it needs a rejoin."""
    return original(*arguments[:-1])


@mutant("lost-log-acknowledges", "safety", "runtime", profile="damage")
def _(patch: Patch) -> None:
    """A node whose log is gone goes on acknowledging to its leader what it had."""
    patch.set(Engine, "handle_append_entries", lambda self, *given: self._following.handle_append(*given))
    patch.set(Engine, "handle_heartbeat", lambda self, *given: self._following.handle_heartbeat(*given))
