"""The rest of ``raftkit storage verify``: whether a start would find the whole state, and what to do if not."""

from pathlib import Path

from raftkit_cli.node.offline import Parts
from raftkit_core.errors import StorageCorrupt, StorageError, rejoin_hint
from raftkit_core.offline.machine import applied_by
from raftkit_core.offline.store import ProgressListener
from raftkit_core.offline.verify import StoreReport, problem_in
from raftkit_core.storage.file_snapshots import CURRENT
from raftkit_core.storage.own_folders import folder_to_move
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.soundness import SNAPSHOT, STATE_MACHINE
from raftkit_core.util.shell_words import shell_word


async def check_state(report: StoreReport, parts: Parts, progress: ProgressListener) -> str:
    """Check that the snapshot or a durable state machine has the effect of the purged entries. Add what is wrong to
    ``report``, and return the advice for all its findings."""
    purged = None if report.state is None else report.state.last_purged
    saved = None if report.snapshot is None else report.snapshot.last_log_id
    snapshot_suffices = index_of(purged) <= index_of(saved)
    applied = None
    if parts.machine.durable:
        applied = await _read_machine(report, parts, progress, is_needed=not snapshot_suffices)
    machine_suffices = index_of(purged) <= index_of(applied)
    damaged = {finding.part for finding in report.findings}

    if damaged == {STATE_MACHINE} and snapshot_suffices:
        return _to_rebuild(parts) or _after_a_loss(report, parts)
    if damaged == {SNAPSHOT} and machine_suffices and (folder := parts.snapshots.local_folder()) is not None:
        return f"the node does not need it: move {folder / CURRENT} away, and start the node"
    if not (snapshot_suffices or machine_suffices or damaged & {SNAPSHOT, STATE_MACHINE}):
        gap = f"the log is purged up to {purged}"
        if parts.machine.durable:
            end = max(saved, applied, key=index_of)
            report.found(STATE_MACHINE, parts.machine.name, f"{gap}, the state machine and the snapshot end at {end}")
        else:
            report.found(SNAPSHOT, "current snapshot", f"{gap}, the snapshot ends at {saved}")
            if not damaged:
                return (
                    "if the node runs a durable state machine nothing is damaged: name it, as in --state-machine"
                    " sqlite-kv:kv.db"
                )
    return _after_a_loss(report, parts)


def _to_rebuild(parts: Parts) -> str | None:
    """How to make the node rebuild its state machine; None if that would take the log or the snapshot away too."""
    root = parts.context.data_dir or Path()
    if (folder := folder_to_move(parts.machine, (parts.machine, parts.log, parts.snapshots), root)) is not None:
        others = filter(None, (parts.log.local_folder(), parts.snapshots.local_folder()))
        if any((root / each).resolve().is_relative_to(folder.resolve()) for each in others):
            return None
        files = f"everything in {shell_word(folder)}"
    elif not (files := " ".join(f"{shell_word(path)}*" for path in parts.machine.local_files())):
        return "nothing is lost: give the state machine an empty place, as by a new ?prefix=, and start the node"
    return f"nothing is lost: move {files} away, and start the node; it rebuilds them from its snapshot and its log"


async def _read_machine(
    report: StoreReport, parts: Parts, progress: ProgressListener, *, is_needed: bool
) -> LogId | None:
    """Return the last applied entry. A machine that is merely missing is no finding, unless it ``is_needed``."""
    try:
        held = await applied_by(parts.machine, parts.context, reads_all=True, progress=progress)
    except StorageError as error:
        if is_needed or isinstance(error, StorageCorrupt):
            report.found(STATE_MACHINE, parts.machine.name, problem_in(error))
        return None
    report.note_membership(held.membership)
    return held.applied


def _after_a_loss(report: StoreReport, parts: Parts) -> str:
    node_id = parts.context.node_id
    if report.hint not in (None, rejoin_hint()):
        return str(report.hint)
    if report.membership.membership.nodes.keys() - {node_id}:
        return rejoin_hint(node_id)
    return (  # the damage may hide a later membership, so the way that loses nothing comes first
        f"if there are other members, {rejoin_hint(node_id)}. If {node_id} is the only member and does not start, move"
        f" its folder away, and restore your latest backup or its snapshots/{CURRENT}, whichever has the higher index:"
        " raftkit snapshot restore FILE; later writes are lost"
    )
