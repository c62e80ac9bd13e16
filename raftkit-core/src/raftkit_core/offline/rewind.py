"""Point-in-time recovery: replays the log in a node's backup up to an index, and saves that state as a snapshot file.

No node runs meanwhile, so no timer fires and no member is contacted.
"""

from collections.abc import Iterator
from pathlib import Path

from raftkit_core.errors import ConfigError, IdentityError, ReplayDiffers
from raftkit_core.offline.archive import BackupFile
from raftkit_core.offline.seed import inspect, pieces
from raftkit_core.offline.store import Progress, ProgressListener, no_progress
from raftkit_core.runtime.log_writer import LogWriter
from raftkit_core.runtime.replay_python import ran_on_other_python
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.state_machine.capture import captured
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.state_machine.python_version import PYTHON
from raftkit_core.storage.memory import MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.storage.snapshot_format import SnapshotHeader, encode_snapshot
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import index_of
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.checkpoint import checkpoint
from raftkit_core.util.new_files import HashedFile


async def rewind(
    backup: BackupFile,
    until: int,
    target: Path,
    machine: RaftStateMachine,
    context: AdapterContext,
    *,
    older: Path | None = None,
    progress: ProgressListener = no_progress,
) -> None:
    """Write the state after the entry ``until`` of a checked backup to the new file ``target``. ``older`` is a saved
    snapshot to begin with.

    Raises: ConfigError if the files do not reach that index; IdentityError, LevelMismatch, ReplayDiffers,
    StorageError.
    """
    identity = backup.header.identity
    _check_machine(backup, machine)
    _check_committed(backup, until)
    base, chunks = _base_of(backup, until, older)
    if until > _end_of(base) and ran_on_other_python(identity, machine):
        raise ReplayDiffers(
            f"{machine.name} has run on Python {identity.python}, and this is {PYTHON}, on which replaying its commands"
            " can give other results than were acknowledged",
            hint=f"run this command on Python {identity.python}",
        )
    snapshots = MemorySnapshotStorage()
    try:
        await snapshots.open(context)
        await machine.open(context)
        worker = _worker(machine, snapshots, identity)
        if base is not None:
            sink = await snapshots.sink(base.snapshot_id)
            for chunk in chunks:
                await sink.write(chunk)
            await sink.publish(base)
            await worker.restore_published()
        for entries in backup.entries():
            first = entries[0].index
            while worker.applied_index < min(entries[-1].index, until):
                await worker.replay(entries[worker.applied_index + 1 - first : until + 1 - first])
                progress(Progress("index", worker.applied_index, until))
                await checkpoint()  # so that it can be cancelled
        assert worker.applied_index == until, "the log reaches that far"
        meta = SnapshotMeta(worker.applied, worker.membership, f"{backup.sha256[:16]}-{until:x}", worker.system.time_ms)
        header = SnapshotHeader.of(meta, cluster_id=identity.cluster_id, machine=machine.name)
        with HashedFile(target) as file:
            async with captured(machine) as state:
                async for piece in encode_snapshot(header, worker.system.encode(), state):
                    file.write(piece)
            file.finish()
    finally:
        await machine.close()
        await snapshots.close()


def _check_machine(backup: BackupFile, machine: RaftStateMachine) -> None:
    if machine.name != (stored := backup.header.identity.machine):
        raise IdentityError(
            f"{backup.path} holds the state machine {stored}, not {machine.name}",
            hint="name the one that the node runs: --state-machine import:MODULE:CLASS",
        )
    if machine.durable:
        raise ConfigError(
            f"this adapter of {machine.name} has data of its own, which a replay would overwrite",
            hint="name one that works in memory; for keys: --state-machine kv",
        )


def _check_committed(backup: BackupFile, until: int) -> None:
    header = backup.header
    last = max(index_of(header.state.committed), _end_of(header.snapshot))
    for skip in header.identity.pending_skips:  # it is not known yet whether that entry counts
        last = min(last, skip.log_id.index - 1)
    if until != _end_of(header.snapshot):  # an interrupted installation leaves the log behind the snapshot
        last = min(last, index_of(header.state.last_log_id))
    if until > last:
        raise ConfigError(
            f"{backup.path} is known to be committed only up to index {last}",
            hint="choose an earlier index, or back up the node again",
        )


def _base_of(backup: BackupFile, until: int, older: Path | None) -> tuple[SnapshotMeta | None, Iterator[bytes]]:
    """Return the snapshot from which the log leads to ``until``, and its bytes; None stands for the empty state."""
    header = backup.header
    purged = index_of(header.state.last_purged)
    if until < purged:
        raise ConfigError(
            f"the log in {backup.path} goes back only to index {purged}",
            hint="try another node's backup, or take a saved snapshot as it is; history_bytes keeps a longer log",
        )
    wanted = f"name a saved snapshot with an index from {max(purged, 0)} to {until}: --snapshot FILE"
    if older is not None:
        saved = inspect(older)
        if saved.header.cluster_id != header.identity.cluster_id:
            raise IdentityError(f"{older} and {backup.path} are from different clusters", hint=wanted)
        if not purged <= _end_of(saved.meta) <= until:
            raise ConfigError(f"{older} has the index {_end_of(saved.meta)}", hint=wanted)
        return saved.meta, pieces(older)
    if purged <= _end_of(header.snapshot) <= until:
        return header.snapshot, backup.snapshot()
    if purged >= 0:
        raise ConfigError(f"{backup.path} has no snapshot from which its log leads to index {until}", hint=wanted)
    return None, iter(())


def _end_of(snapshot: SnapshotMeta | None) -> int:
    return -1 if snapshot is None else index_of(snapshot.last_log_id)


def _worker(machine: RaftStateMachine, snapshots: MemorySnapshotStorage, identity: StoreIdentity) -> StateMachineWorker:
    """A worker that is given its entries, and neither reads nor writes a log."""

    async def save_lease(lease_ms: int) -> None:
        raise AssertionError("a replay has no leader")

    return StateMachineWorker(
        machine=machine,
        system=SystemMachine(),
        snapshots=snapshots,
        writer=LogWriter(MemoryLogStorage(), save_lease),
        applied=None,
        membership=StoredMembership(),
        new_snapshot_id=str,
        cluster_id=lambda: identity.cluster_id,
        skipped=lambda: identity.skipped or (),
    )
