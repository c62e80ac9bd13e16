"""The ways back for a stopped node, with the arguments of its start line. None of them deletes data.

They ask the other nodes, so that no mistake discards the latest data. What prevents a second cluster is
``services/members/after_restore.py``: a restored or recovered node serves only once every listed node has joined it.
"""

import hashlib
import os
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path

from raftkit_core.errors import (
    BadRequest,
    ConfigError,
    IdentityError,
    LevelMismatch,
    LevelTooLow,
    QuorumNotEnough,
    RaftError,
    StorageError,
    StorageLocked,
    reason_of,
)
from raftkit_core.network.shared import shared_networks
from raftkit_core.node.start_line import Prepare, StartLine, is_data_lost
from raftkit_core.offline.backup_folder import is_of_other_group, make_room
from raftkit_core.offline.deploy import check_deploy
from raftkit_core.offline.machine import standing_of
from raftkit_core.offline.recover import Candidate, apply_recovery, look, plan_recovery
from raftkit_core.offline.seed import check_restorable, inspect, seed_cluster
from raftkit_core.offline.store import open_store
from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.services.damage.rejoin import QuorumAnswer, ask_for_quorum
from raftkit_core.storage.data_folder import REPLACED, DataFolder
from raftkit_core.storage.snapshot_format import SavedSnapshot
from raftkit_core.types.autopilot import AnnounceResponse
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Node
from raftkit_core.types.space import UsesDisk
from raftkit_core.util.loop_thread import start_in_thread
from raftkit_core.util.open_ports import with_open_port
from raftkit_core.util.tasks import clean_up

UNCHANGED = "nothing was changed: "
ASK_SECONDS = 1.0
_STOP_FIRST = "stop the program on this machine first, and keep its supervisor from starting it"
_NO_SURVIVOR = (
    "check this machine's data folder; if its data is lost, recover() another machine that has it; only if none has,"
    " restore() a backup"
)
_WITH_THE_COMMAND = 'use the raftkit command; see "Backup and disaster recovery" in the manual'


# --- the acts ---------------------------------------------------------------------------------------------------------


async def restore(prepare: Prepare, path: Path) -> str:
    line = await prepare()
    own = line.context.node_id
    folder = _folder_of(line)
    await _movable_paths(prepare, line, folder)
    with _hinting("name one intact file of the backups, and unpack it if it is compressed", StorageError):
        saved = await start_in_thread(inspect, path)
    if is_of_other_group(path, line.context.group):
        hint = "choose one of this group; to restore it here on purpose, give the file another name"
        raise IdentityError(f"{UNCHANGED}the name of {path} is that of another group's backup", hint=hint)
    await _check_servable(await prepare(), path, saved)
    former = saved.meta.membership.membership
    present = await _identity_of(line)
    await _refuse_beside_cluster(line, line.listed, former=former.nodes)
    # The store's id begins with that of the file, which shows an act that was left in a service's start command.
    origin = hashlib.sha256(saved.meta.sha256.encode() + os.fsencode(path.name)).hexdigest()[:16]
    if present is not None and present.store_id.startswith(origin) and not present.retired:
        hint = "start it; to discard the writes since then, give the file another name"
        raise IdentityError(f"{UNCHANGED}{own} was restored from this backup already", hint=hint)
    await start_in_thread(make_room, folder.rejoin_file.parent, saved.meta.size_bytes, line.config.disk_reserve_bytes)
    store_id = origin + _random_hex(line)[:16]
    kept = await _set_aside(prepare, folder, "it is restored from a backup", store_id)
    target = await prepare()
    await seed_cluster(
        path,
        saved,
        target.log,
        target.snapshots,
        target.context,
        node=line.network.canonical(line.listed[own]),
        machine=line.machine.name,
        single_term_leader=line.config.single_term_leader,
        new_store_id=store_id,
        random_hex=_random_hex(line),
        after_crash="repeat the restore",
    )
    return f"{own} has the data of {path}{kept}; {_next_step(line)}{_unlisted_warning(line, former.voter_ids)}"


async def recover(prepare: Prepare, lost: Collection[str]) -> str:
    if not all(isinstance(name, str) for name in lost):
        raise BadRequest("recover takes the ids of the lost machines", hint='write recover("n2", "n3")')
    line = await prepare()
    own = line.context.node_id
    folder = _folder_of(line)
    if (record := await start_in_thread(folder.read_rejoin)) is not None and not record.is_moved:
        hint = "repeat the rejoin() or restore() that was interrupted"
        raise IdentityError(f"{UNCHANGED}the data of {own} is being moved to {record.folder}", hint=hint)
    line.context.creates = False
    async with AsyncExitStack() as stack:
        with _hinting(_NO_SURVIVOR, StorageError, IdentityError):
            store = await stack.enter_async_context(open_store(line.log, line.snapshots, line.context))
            survivor = await look(store, await standing_of(store, line.machine, line.context))
            plan = plan_recovery([survivor], random_hex=_random_hex(line))
        former = survivor.membership.membership
        empty = await _refuse_beside_cluster(line, {**former.nodes, **line.listed}, survivor=survivor)
        if silent := ", ".join(sorted({*former.voter_ids, *line.listed} - {own, *empty, *lost})):
            message = f"{UNCHANGED}no answer from {silent}, which may have later writes, or still serve"
            hint = "start them, or repair the network; only if their data is lost or unwanted, name them to recover()"
            raise QuorumNotEnough(message, hint=hint)
        await folder.note_new_cluster(survivor.store_id)
        await apply_recovery(store, plan)
    said = f"{own} goes on with its own data, and lacks what only the others had; {_next_step(line)}"
    if unlisted := ", ".join(sorted(former.nodes.keys() - line.listed.keys())):
        said += f"; health is degraded until admin.remove_nodes removes {unlisted}"
    return said + _unlisted_warning(line, former.voter_ids)


async def rejoin(prepare: Prepare) -> str:
    line = await prepare()
    own = line.context.node_id
    folder = _folder_of(line)
    paths = await _movable_paths(prepare, line, folder)
    await _identity_of(line)
    if not paths:
        return f"{own} is empty already; start it, and it gets the data from a machine that has it"
    answer = await _ask(line, [node.peer for name, node in line.listed.items() if name != own], commits=True)
    if answer.doubt is not None:
        hint = "first start the machines whose data is to stay; if no majority has it, recover() one that has it"
        raise QuorumNotEnough(f"{UNCHANGED}{own} may have the last copy; {answer.doubt}", hint=hint)
    kept = await _set_aside(prepare, folder, "its program was told to rejoin", None)
    return f"{own} is empty{kept}; start it, and it gets the data from the others"


@contextmanager
def _hinting(hint: str, *kinds: type[RaftError]) -> Iterator[None]:
    """Replace a hint that names a ``raftkit`` command, which the user of a shipped program does not have."""
    try:
        yield
    except kinds as error:
        error.hint = _STOP_FIRST if isinstance(error, StorageLocked) else hint
        raise


def _random_hex(line: StartLine) -> str:
    return line.entropy.randbytes(16).hex()


def _next_step(line: StartLine) -> str:
    others = ", ".join(sorted(line.listed.keys() - {line.context.node_id}))
    return f"start it first; it serves once {others} run too, empty or after a rejoin" if others else "start it"


def _unlisted_warning(line: StartLine, voters: Iterable[NodeId]) -> str:
    unlisted = ", ".join(sorted(set(voters) - line.listed.keys()))
    return f"; {unlisted} must never start with their data, or they go on as a second cluster" if unlisted else ""


# --- this machine -----------------------------------------------------------------------------------------------------


def _folder_of(line: StartLine) -> DataFolder:
    """Raises: ConfigError."""
    data_dir = line.context.data_dir
    if not line.listed or data_dir is None:  # nobody would admit the other nodes, or record the wait for them
        message = f"{UNCHANGED}this needs initial_cluster, autopilot and a data_dir"
        raise ConfigError(message, hint=f"otherwise {_WITH_THE_COMMAND}")
    place = next(filter(Path.exists, (data_dir, *data_dir.parents)))
    owner = place.stat().st_uid
    if sys.platform != "win32" and owner and os.geteuid() == 0:  # the service could not open root's files
        raise ConfigError(f"{UNCHANGED}{place} is not root's", hint=f"run this as its owner, the user {owner}")
    return DataFolder(data_dir, line.context.node_id, line.context.group)


def _storing(line: StartLine) -> list[UsesDisk]:
    return [line.log, line.snapshots, *([line.machine] if line.machine.durable else [])]


async def _movable_paths(prepare: Prepare, line: StartLine, folder: DataFolder) -> list[Path]:
    """The node's data. Raises: ConfigError unless it is all in the data folder, and its adapters can be remade."""
    other = await prepare()
    if other.log is line.log or other.snapshots is line.snapshots:
        hint = "give its URL or its class, and not an object"
        raise ConfigError(f"{UNCHANGED}this opens the storage more than once", hint=hint)
    try:
        return await start_in_thread(folder.paths_of, _storing(line))
    except StorageError as error:
        raise ConfigError(UNCHANGED + error.message, hint=_WITH_THE_COMMAND) from error


async def _check_servable(line: StartLine, path: Path, saved: SavedSnapshot) -> None:
    """Load the backup, and try the migrations that it lacks. Raises: IdentityError, LevelMismatch, StorageError."""
    machine = line.machine
    with _hinting("choose a backup of this program", IdentityError):
        await check_restorable(path, saved, machine.name)
    if isinstance(machine, ReplicatedMachine):
        with suppress(LevelTooLow):  # the file is too old to say which types it has
            found = await check_deploy(path, machine, machine.declared_values())
            if not found.starts_after_full_stop:
                hint = "install the release that has saved it, or choose another backup"
                raise LevelMismatch(f"{UNCHANGED}this release cannot serve {path}: {found.reason}", hint=hint)


async def _identity_of(line: StartLine) -> StoreIdentity | None:
    """None if the store is missing or damaged. Raises: StorageLocked while the node runs; IdentityError."""
    line.context.creates = False
    line.context.read_only = True
    try:
        with _hinting(_STOP_FIRST, StorageLocked):
            return await line.log.open(line.context)
    except StorageError as error:
        if not is_data_lost(error) and reason_of(error) != "no_store":
            raise
        return None
    finally:
        await clean_up(line.log.close())


async def _set_aside(prepare: Prepare, folder: DataFolder, reason: str, store_id: str | None) -> str:
    """Move the data away, and say where to. The record keeps the node from bootstrapping, also after a crash."""
    await folder.set_aside()  # an interrupted move must not be split over two folders
    line = await prepare()
    moved = await folder.request_rejoin(_storing(line), reason, store_id, REPLACED)
    try:
        await _identity_of(line)  # a supervisor may have started the node meanwhile; a later start finds the record
    except StorageLocked:
        await folder.cancel_rejoin()
        raise
    await folder.set_aside()
    return f", and its former data is in {folder.rejoin_file.with_name(moved.folder)}" if moved.paths else ""


# --- the other machines -----------------------------------------------------------------------------------------------


async def _ask(line: StartLine, addresses: Iterable[str], *, commits: bool) -> QuorumAnswer:
    """Ask without a cluster id, so that the leader of a restored cluster counts too."""
    me = StoreIdentity(line.context.node_id, "0" * 32, line.context.cluster, line.context.group)
    shared_networks().use(line.network, line)
    try:
        return await ask_for_quorum(line.network, (), addresses, me, ASK_SECONDS, commits=commits)
    finally:
        await clean_up(shared_networks().leave(line.network, line))


async def _refuse_beside_cluster(
    line: StartLine,
    members: Mapping[NodeId, Node],
    *,
    former: Mapping[NodeId, Node] = {},
    survivor: Candidate | None = None,
) -> list[NodeId]:
    """Return the ``members`` that answer that they are empty. One that cannot be asked counts as running while its port
    is open. The ``former`` ones count only if they answer, so that a copy with another secret can be made."""
    own = line.context.node_id
    own_address = line.listed[own].peer
    names = {node.peer: name for name, node in members.items() if node.peer != own_address}
    others = [node.peer for node in former.values() if node.peer != own_address]
    answer = await _ask(line, [*names, *others], commits=False)
    if running := answer.members:
        raise _still_runs(own, running, survivor)
    if held := await with_open_port([address for address in answer.unasked if address in names]):
        message = f"{UNCHANGED}{names[held[0]]} may still run, because the port of {held[0]} is open"
        hint = "see whether it has the same secret; stop it, or the proxy or program that holds that port"
        raise IdentityError(message, hint=hint)
    return [each.node_id for each in answer.responses if each.cluster_id is None and each.refusal is None]


def _still_runs(own: NodeId, running: list[AnnounceResponse], survivor: Candidate | None) -> IdentityError:
    other = running[0]
    discard = "only to discard their writes, stop all machines that have data"
    hint = f"start the machines that are only down; else stop {other.node_id}, and recover() there; {discard}"
    if any(each.leader is not None for each in running):
        hint = f"if only {own} is broken, rejoin() it instead; {discard}"
    elif survivor is not None and survivor.last_log_id is not None:
        logs = [(each.last_log_id, each.node_id) for each in running if each.cluster_id == survivor.cluster_id]
        known = [(last, name) for last, name in logs if last is not None]
        if known and max(known)[0] > survivor.last_log_id:
            hint = f"the log of {max(known)[1]} is newer: start {own}, stop {max(known)[1]}, and recover() there"
        elif len(known) == len(running):
            hint = (
                f"no log is newer than that of {own}; if starting {own} gives no majority, stop the others, and name"
                " them to recover() too"
            )
    return IdentityError(f"{UNCHANGED}{other.node_id} still runs at {other.node.peer}", hint=hint)
