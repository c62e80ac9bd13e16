"""Plans and carries out ``raftkit node rejoin``, which sets a node's data aside so that it starts empty.

The request in the data folder is written first. From then on no new store of the node can bootstrap a cluster, and a
second run finishes whatever the first has left.
"""

import asyncio
import copy
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.node import erase
from raftkit_cli.node.data_places import Places, find_places, redis_files
from raftkit_cli.node.offline import adapters_of
from raftkit_cli.node.peers import manual_steps, peers_of
from raftkit_cli.node.settings import NodeSettings
from raftkit_core.errors import RaftError, StorageCorrupt, StorageError, StorageLocked, StoreLostWrites, to_info
from raftkit_core.offline.machine import applied_by
from raftkit_core.offline.move import MOVED, MOVING
from raftkit_core.offline.store import read_log_end
from raftkit_core.storage.data_folder import DAMAGED, REPLACED, DataFolder, Rejoin
from raftkit_core.storage.found import storage_in
from raftkit_core.storage.segments.files import give_to_folder_owner
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import next_index
from raftkit_core.types.membership import StoredMembership
from raftkit_core.util.durable_files import make_durable_folder
from raftkit_core.util.shell_words import shell_word

REASON = "an operator has asked for it"
RESTART_SECONDS = 30.0
RESTART_TIMEOUTS = 10
"""A running node gets ``RESTART_SECONDS`` and so many election timeouts to transfer its leadership and restart."""
POLL_SECONDS = 0.2

State = Literal["stopped", "running", "starting"]


@dataclass(frozen=True)
class Plan:
    """``paths`` in the data folder go to ``target``. ``is_done`` means that an earlier run has left nothing to do."""

    is_running: bool
    is_autopilot_on: bool
    is_done: bool
    paths: list[Path]
    target: Path
    places: Places
    erased: erase.Plan | None
    store_id: str | None
    has_log: bool
    """Without a log there is no lock, so only its address shows whether the node runs."""


@dataclass
class _Store:
    """What can be read of the log. It ``exists`` even if it is damaged, or held by the process that ``lock`` names."""

    exists: bool = True
    identity: StoreIdentity | None = None
    lock: StorageLocked | None = None
    memberships: list[StoredMembership] = field(default_factory=list)


def _folder_of(settings: NodeSettings) -> DataFolder:
    return DataFolder(settings.data_dir.resolve(), settings.node_id, settings.group)


# --- the plan ---------------------------------------------------------------------------------------------------------


async def plan_rejoin(settings: NodeSettings, endpoints: Sequence[str], patience_s: float) -> Plan:
    """Decide without changing the node. ``endpoints`` are further peers to ask. Raises: CliError, RaftError."""
    folder = _folder_of(settings)
    earlier = _rejoin_in(folder)
    parts = adapters_of(settings, read_only=True)
    try:
        places = find_places(parts, folder)
    except Exception as error:  # a plugin need not know its files before it has been opened
        raise CliError("STORAGE", f"nothing was changed: {error}", hint=manual_steps(settings)) from error
    store = await _read_store(settings)
    await _check_is_own(settings, store, places)
    async with peers_of(settings) as peers:
        own = await peers.own_response()
        is_running = own is not None or store.lock is not None
        if is_running and (places.is_on_server or places.outside):
            where = "on a server" if places.is_on_server else f"in {places.outside[0].target.parent}"
            message = f"nothing was changed: {settings.node_id} must be stopped, because it has data {where}"
            raise CliError(
                "STORAGE_LOCKED", message, hint=store.lock.hint if store.lock else "stop it, and repeat this"
            )
        erased = await _plan_erase(settings) if places.is_on_server else None
        paths = folder.paths_of(places.inside)
        if is_running:
            is_empty = own is not None and own.cluster_id is None and store.lock is not None
        else:
            is_empty = not (any(map(os.path.lexists, paths)) or places.outside or (erased and erased.deleted))
        is_done = is_empty and earlier is not None and earlier.is_moved
        if not is_done and (lack := folder.lack_of_space(places.inside, settings.config.disk_reserve_bytes)):
            hint = f"free space, for example in older folders damaged-N; or {manual_steps(settings)}"
            raise CliError("NO_SPACE", f"nothing was changed: {lack}", hint=hint)
        cluster_id = None if own is None else own.cluster_id
        if store.identity is not None and not store.identity.retired:  # raftkit recover retires the former cluster's
            cluster_id = store.identity.cluster_id
        seeds = [*endpoints, *settings.join]
        known = await _known_peers(settings, store)
        is_autopilot_on = await peers.confirm_quorum(seeds, known, cluster_id, patience_s, is_running=is_running)
    name = earlier.folder if earlier is not None and (is_done or not earlier.is_moved) else folder.free_name()
    paths = [] if is_done else list(filter(os.path.lexists, paths))
    store_id = None if own is None else own.node.store_id
    return Plan(
        is_running, is_autopilot_on, is_done, paths, settings.data_dir / name, places, erased, store_id, store.exists
    )


def _rejoin_in(folder: DataFolder) -> Rejoin | None:
    """A damaged record counts as none, so that a new request replaces it."""
    with suppress(StorageCorrupt):
        return folder.read_rejoin()
    return None


async def _read_store(settings: NodeSettings, *, reads_entries: bool = True) -> _Store:
    """Raises: IdentityError for the store of another node."""
    parts = adapters_of(settings, read_only=True)
    store = _Store()
    try:
        store.identity = await parts.log.open(parts.context)
        store.exists = store.identity is not None
        if reads_entries:
            state = await parts.log.read_state()
            end = await read_log_end(parts.log, next_index(state.last_purged), state.last_log_id)
            store.memberships += end.memberships
    except StorageLocked as error:
        store.lock = error
    except StorageError as error:
        store.identity = store.identity or error.identity
        store.exists = store.identity is not None or isinstance(error, StorageCorrupt | StoreLostWrites)
    finally:
        await parts.log.close()
    return store


async def _check_is_own(settings: NodeSettings, store: _Store, places: Places) -> None:
    """Refuse settings that name another log than the node's, because the rest of its data would be moved."""
    problem = None
    holder = store.lock and (to_info(store.lock).attributes or {}).get("node")
    if holder and holder != settings.node_id:
        problem = f"node {holder} runs on {settings.data_dir}, not {settings.node_id}"
    elif store.identity is not None and store.identity.retired.startswith((MOVED, MOVING)):
        problem = f"this log is only a copy ({store.identity.retired})"
    elif not store.exists:
        other = copy.copy(settings)
        other.storage = storage_in(settings.data_dir)
        if other.storage != settings.storage:
            found = await _read_store(other, reads_entries=False)
            if found.exists and not (found.identity and found.identity.retired):
                problem = f"the folder has the log {other.storage}"
        if not places.is_on_server and redis_files(settings.data_dir, settings.group):
            problem = "the folder is that of a node with data on Redis"
        for inner in settings.data_dir.glob("*/"):
            is_set_aside = inner.name.startswith((f"{DAMAGED}-", f"{REPLACED}-"))
            if not is_set_aside and (inner / "raft.db").exists() and not problem:
                problem = f"{settings.data_dir} has no log, but {inner} has one"
    if problem is not None:
        hint = "give the --data-dir, --storage and --state-machine with which the node runs"
        raise CliError("STORAGE", f"nothing was changed: {problem}", hint=hint)


async def _plan_erase(settings: NodeSettings) -> erase.Plan:
    """The settings are those with which the node starts next, so their state must go even if its log is lost."""
    plan = await erase.plan_erase(erase.Request(settings, settings, names_log=False, names_state=True))
    for each in plan.kept.values():
        message = f"nothing was changed, because {each.location} would stay: {each.reason}"
        raise CliError("STORAGE", message, hint="see: raftkit storage erase --dry-run")
    return plan


async def _known_peers(settings: NodeSettings, store: _Store) -> list[str]:
    """The addresses of the other members, from the settings and from whatever part of the data can be read."""
    parts = adapters_of(settings, read_only=True)
    memberships = list(store.memberships)
    with suppress(RaftError):
        try:
            await parts.snapshots.open(parts.context)
            if (snapshot := await parts.snapshots.current()) is not None:
                memberships.append(snapshot.membership)
        finally:
            await parts.snapshots.close()
    if parts.machine.durable and store.lock is None and not memberships:
        with suppress(RaftError):
            memberships.append((await applied_by(parts.machine, parts.context)).membership)
    lists = [settings.initial_cluster or {}, *(each.membership.nodes for each in memberships)]
    return [node.peer for nodes in lists for node_id, node in nodes.items() if node_id != settings.node_id]


# --- the work ---------------------------------------------------------------------------------------------------------


async def confirm_and_carry_out(
    settings: NodeSettings, endpoints: Sequence[str], patience_s: float, warn: Callable[[str], None]
) -> tuple[Plan, State]:
    """Plan again, because only a confirmation that follows the node's intention is binding. Return the plan, and the
    node's state afterwards. Raises: CliError, RaftError, OSError."""
    folder = _folder_of(settings)
    with ExitStack() as stack:
        stack.callback(_remove_if_empty, _create_folder(settings.data_dir, warn))
        try:
            stack.enter_context(folder.intending_to_rejoin())
        except StorageLocked as error:
            message = f"nothing was changed: another raftkit node rejoin concerns {settings.node_id} right now"
            raise CliError("STORAGE_LOCKED", message, hint="let it end, and then see: raftkit status") from error
        plan = await plan_rejoin(settings, endpoints, patience_s)
        return plan, await _carry_out(plan, settings, folder)


async def _carry_out(plan: Plan, settings: NodeSettings, folder: DataFolder) -> State:
    if plan.is_done:
        return "running" if plan.is_running else "stopped"
    if (earlier := _rejoin_in(folder)) is None or earlier.is_moved:
        await folder.request_rejoin(plan.places.inside, REASON, plan.store_id)
    # A supervisor may have started the node since the plan. Any later start moves the data before it opens it.
    if plan.is_running or (await _read_store(settings, reads_entries=False)).lock is not None:
        if not plan.places.is_on_server and not plan.places.outside:
            return await _await_restart(settings, folder)
        raise CliError(
            "STORAGE_LOCKED", f"{settings.node_id} has been started meanwhile", hint="stop it, and repeat this"
        )
    if plan.erased is not None:
        await erase.carry_out(plan.erased, settings)
    for move in plan.places.outside:
        move.make()
    await folder.set_aside()
    return "stopped"


def _create_folder(data_dir: Path, warn: Callable[[str], None]) -> list[Path]:
    """Create a lost data folder for the owner of the folder above it. Returns the new folders, the innermost first."""
    data_dir = data_dir.resolve()
    created = [path for path in (data_dir, *data_dir.parents) if not path.exists()]
    if created:
        make_durable_folder(data_dir)
        for path in reversed(created):
            give_to_folder_owner(path)
        if os.name == "posix" and data_dir.stat().st_uid == 0:
            warn(
                f"{data_dir} is new, and belongs to root;"
                f" if the node runs as another user: chown -R USER {shell_word(data_dir)}"
            )
    return created


def _remove_if_empty(folders: list[Path]) -> None:
    with suppress(OSError):
        for path in folders:
            path.rmdir()


async def _await_restart(settings: NodeSettings, folder: DataFolder) -> State:
    """This does not look at the lock of the log meanwhile, because that could keep the node from taking it."""
    now = asyncio.get_running_loop().time
    seconds = RESTART_SECONDS + RESTART_TIMEOUTS * settings.config.election_timeout_max_ms / 1000
    deadline = now() + seconds

    def is_moved() -> bool:
        return (rejoin := folder.read_rejoin()) is None or rejoin.is_moved

    async with peers_of(settings) as peers:
        while now() < deadline:
            if is_moved() and await peers.own_response() is not None:
                return "running"
            await asyncio.sleep(POLL_SECONDS)
        if is_moved():
            return "starting"
        if await peers.own_response() is None and (await _read_store(settings, reads_entries=False)).lock is None:
            await folder.set_aside()  # a program with an embedded node ends, and may have no supervisor
            return "stopped"
    if not await folder.cancel_rejoin():  # at a later start, the leader's confirmation would be outdated
        return "starting"
    raise CliError(
        "TIMEOUT",
        f"nothing was changed: {settings.node_id} runs, but has not noticed the request within {seconds:.0f} s",
        hint=f"check that {settings.data_dir} on this machine is its folder; then stop it, and repeat this",
    )
