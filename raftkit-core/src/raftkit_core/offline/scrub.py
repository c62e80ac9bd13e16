"""Removes deleted data from the files of a stopped node."""

from math import inf
from pathlib import Path

import msgspec

from raftkit_core.errors import StorageError
from raftkit_core.offline.backup_folder import DEFAULT_FOLDER, BackupFolder
from raftkit_core.offline.store import OfflineStore, write_log
from raftkit_core.runtime.recovery import fit_log_to_snapshot
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.data_folder import DAMAGED, REPLACED
from raftkit_core.storage.interface import LogBatch
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.log_id import index_of
from raftkit_core.types.space import UsesDisk


class Scrubbed(msgspec.Struct, frozen=True):
    """What was deleted up to the log index ``index`` is gone, except from the ``unsupported`` parts of the store."""

    index: int
    unsupported: list[str]


async def scrub_store(store: OfflineStore, machine: RaftStateMachine, context: AdapterContext, index: int) -> Scrubbed:
    """Purge the log up to the snapshot, and let each adapter rewrite its data. After a crash, call it again.

    Raises: StorageError, including when the snapshot is older than ``index``; nothing is purged then.
    """
    node_id = context.node_id
    snapshot = await store.snapshots.current()
    last = None if snapshot is None else snapshot.last_log_id
    if last is None and machine.durable:  # it deletes a snapshot that the log has left behind
        last = (await store.log.read_state()).last_purged
    hint = f"start the node, let it catch up, and run: raftkit snapshot create --node {node_id}"
    if last is None or last.index < index:
        raise StorageError(f"{node_id} has no snapshot that reaches index {index}", subject="snapshot", hint=hint)
    parts: dict[str, UsesDisk] = {"log": store.log, "snapshots": store.snapshots}
    try:
        if machine.durable:
            parts["state machine"] = machine
            await machine.open(context)
            if index_of((await machine.applied_state()).applied) < last.index:
                hint += "; if it has given up this state machine, move its old file away, which has deleted values too"
                raise StorageError(f"the state of {node_id} is older than its snapshot", subject="snapshot", hint=hint)
        state = await fit_log_to_snapshot(store.log, snapshot, await store.log.read_state(), node_id)
        if index_of(state.last_purged) < last.index:
            await write_log(store.log, LogBatch(purge_upto=last))
        return Scrubbed(last.index, [name for name, part in parts.items() if not await part.scrub()])
    finally:
        await machine.close()


def scrub_backups(data_dir: Path, group: str) -> list[Path]:
    """Delete the backups that the node has saved without being asked, and return them. Raises: StorageError."""
    return BackupFolder(data_dir / DEFAULT_FOLDER).prune_upgrades(group, inf)


def other_copies(data_dir: Path, backups: Path | None) -> list[Path]:
    """The folders that may still hold deleted data. ``backups`` is the one that the node's settings name."""
    folders = {data_dir / DEFAULT_FOLDER, backups or data_dir / DEFAULT_FOLDER}
    with_backups = [folder for folder in folders if any(folder.glob("*.snapshot*"))]
    return sorted([*data_dir.glob(f"{DAMAGED}-*"), *data_dir.glob(f"{REPLACED}-*"), *with_backups])
