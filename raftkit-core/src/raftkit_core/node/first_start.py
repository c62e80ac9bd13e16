"""What a node with ``initial_cluster`` or ``join`` does when it has opened: it bootstraps a cluster or finds its own,
and makes sure that it serves beside no other."""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from raftkit_core.errors import (
    ConfigError,
    Fatal,
    LevelMismatch,
    NeedsRejoin,
    NotAllowed,
    RaftError,
    StorageError,
    WaitTimeout,
    rejoin_hint,
)
from raftkit_core.node.raft import Raft
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.node.sigterm import allow_leaving
from raftkit_core.offline.backup_folder import BEFORE_UPGRADE, UNMARKED, BackupFolder
from raftkit_core.services.autopilot.announcer import WARN_SECONDS
from raftkit_core.services.backups.saver import POOL
from raftkit_core.services.members.founders import address_errors, warn_if_listed_elsewhere
from raftkit_core.services.members.second_cluster import SecondCluster
from raftkit_core.storage.data_folder import BOOTSTRAP_MARKER
from raftkit_core.types.ids import DEFAULT_GROUP, NodeId
from raftkit_core.types.membership import Node, SetNodes
from raftkit_core.util.durable_files import write_durably
from raftkit_core.util.loop_thread import start_in_thread, thread_pool
from raftkit_core.util.spans import internal
from raftkit_core.util.timeouts import CLOSE_SECONDS, within

log = logging.getLogger("raftkit")

MARKER_CHARACTERS_MAX = 256
BOOTSTRAP_RETRY_SECONDS = 0.1
LONE_TIMEOUTS = 3
"""Election timeouts for which a lone founder with autopilot listens. It has nobody to ask."""
BOOTSTRAPS_MAX = 4
"""Groups of one program that may try to begin at a time. Hundreds that tried at once would crowd each other out."""

_bootstraps: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore] = WeakValueDictionary()


async def take_place(
    raft: Raft, members: Mapping[NodeId, Node], seeds: Sequence[str], folder: Path | None, *, has_autopilot: bool
) -> None:
    """Raises: ConfigError, NeedsRejoin."""
    access = NodeAccess(raft)
    own = [node.peer for name, node in members.items() if name == raft.id]
    services = raft._services
    if (rejoin := raft._adapters.rejoin) is not None and rejoin.store_id == raft.store_id and has_autopilot:
        services.after_restore.begin(members.keys(), lambda: services.autopilot.store.policy)
    if services.after_restore.reason is None:
        await _check_peers(raft, members, [each for each in seeds if each not in own])
    else:
        raft._adapters.network.check_peers()
    if seeds:
        allow_leaving()
    if members:
        invalid = address_errors(raft._adapters.network, members)
        for error in invalid.values():  # not a refusal, because a member finds its peers without the list
            log.warning("node %s: %s%s", raft.id, error.message, f"; {error.hint}" if error.hint else "")
        if raft.is_pristine and raft.id not in invalid:
            warn_if_listed_elsewhere(raft._adapters.network, raft.id, members[raft.id])
        check_bootstrap_marker(raft, folder)
        with internal():
            access.run_beside(_bootstrap(raft, dict(members), has_warned=bool(invalid)), f"bootstrap-{raft.id}")
        if not has_autopilot:  # then the announcer says what the node waits for
            watching = raft._services.founders.watch_first_start(dict(members), invalid)
            access.run_beside(watching, f"founders-{raft.id}")
        access.run_beside(_find_members(raft, dict(members)), f"members-{raft.id}")
        access.run_beside(raft._services.founders.watch_former_peers(dict(members)), f"peers-{raft.id}")
    if access.given_addresses:
        access.run_beside(_log_addresses(raft), f"addresses-{raft.id}")


async def look_for_backups(raft: Raft, folder: BackupFolder) -> None:
    """Keep an empty node, and those that ask it, from bootstrapping a cluster beside the backups of a former one. It
    may still join a cluster. A node with data does not read the folder, which may hang."""
    if raft.cluster_id is not None:
        return
    peer = raft._parts.service
    peer.former_backups = f"{raft.id} looks for backups in {folder.path}"
    with thread_pool.set(POOL):
        reading = start_in_thread(folder.of_group, raft.group, UNMARKED, BEFORE_UPGRADE)
    try:
        found = await within(reading, CLOSE_SECONDS, f"reading {folder.path}")
    except (StorageError, TimeoutError) as error:
        why = error.message if isinstance(error, StorageError) else error
        peer.former_backups = f"{raft.id} is empty, and may have backups: {why}; correct that, and restart"
    else:
        way = "if no node has the data, restore one; to begin empty, name another folder or empty it, and restart"
        peer.former_backups = f"{raft.id} is empty, but has backups, up to {list(found)[-1]}; {way}" if found else None
    if peer.former_backups is not None:
        NodeAccess(raft).run_beside(_warn_unless_joined(raft, peer.former_backups), f"backups-{raft.id}")


async def _warn_unless_joined(raft: Raft, text: str) -> None:
    """A replaced machine finds backups too, and must not be told to restore one."""
    await asyncio.sleep(WARN_SECONDS)
    if raft.cluster_id is None and raft._services.announcer.found_cluster is None:
        log.warning("node %s", text)


async def _check_peers(raft: Raft, listed: Mapping[NodeId, Node], seeds: Sequence[str]) -> None:
    """Keep the node from serving beside another cluster. Raises: ConfigError if the transport allows no peers."""
    members, others = raft._core.engine.effective, raft._parts.service.other_clusters
    is_sole_voter, is_default = members.voter_ids == (raft.id,), raft.group == DEFAULT_GROUP
    probe = partial(raft._services.announcer.probe_quietly, with_seeds=is_sole_voter)
    second, name = SecondCluster(raft._core, others, probe, listed, has_seeds=bool(seeds)), f"second-{raft.id}"
    if members.nodes.keys() - {raft.id} or (not members.nodes and (seeds or len(listed) > 1)):
        raft._adapters.network.check_peers()
    if others.own_cluster_id is None or (len({*members.nodes, *listed}) == 1 and not seeds):
        return
    if not is_sole_voter:
        NodeAccess(raft).run_beside(second.check_until_led(repeats=is_default), name)
    elif is_default:
        await second.check_sole_voter(pauses=True)
    else:  # many groups must not wait for a silent peer, one after the other
        NodeAccess(raft).run_beside(second.check_sole_voter(pauses=False), name)


def check_bootstrap_marker(raft: Raft, folder: Path | None) -> None:
    """Detect a wiped log storage, so that the node does not initialize a second cluster.

    A marker file in the data folder keeps the store id, the random id of the log storage. The file survives if only the
    log storage is wiped. This function compares the two ids, and then saves the current one in the file.

    Raises: NeedsRejoin if the log storage is empty but the file contains another store id.
    """
    if folder is None:
        return
    marker = folder / BOOTSTRAP_MARKER
    known = None
    if marker.exists():
        with marker.open(errors="replace") as file:
            known = file.read(MARKER_CHARACTERS_MAX).strip()
    if known == raft.store_id:
        return
    if known is not None and raft.is_pristine:
        raise NeedsRejoin(
            f"{raft.id} was bootstrapped with store {known}, but its store is empty and new ({raft.store_id})",
            hint=("" if raft.group == DEFAULT_GROUP else "give each group a data_dir of its own; or ")
            + f"put the store back; or {rejoin_hint(raft.id)}",
        )
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_durably(marker, raft.store_id.encode())


async def _bootstrap(raft: Raft, members: dict[NodeId, Node], *, has_warned: bool) -> None:
    """Initialize the cluster if this node has the lowest id, as soon as every member answers. Other nodes only wait.

    It first waits for an election timeout. If this node is empty only because it has lost its data, members of its
    cluster contact it within that time, which keeps it from initializing a second cluster. ``has_warned``
    says that an invalid address is logged already.
    """
    first, announcer = min(members), raft._services.announcer
    if not raft.is_pristine:
        return
    if raft.id != first:
        log.info("node %s waits for %s to initialize the cluster", raft.id, first)
        return
    timeouts = LONE_TIMEOUTS if len(announcer.founders) == 1 else 1
    await asyncio.sleep(timeouts * raft.config.election_timeout_max_ms / 1000)
    logged: str | None = None
    turns = _bootstraps.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(BOOTSTRAPS_MAX))
    while raft.is_pristine:
        if announcer.trace is not None and raft.cluster_id is None:
            return
        async with turns:
            try:
                if len(announcer.founders) > 1 and raft.cluster_id is None:  # with an id, it finishes what it has begun
                    await announcer.check_all_new()
                await raft.initialize(members)
                with suppress(WaitTimeout):
                    await raft.wait(raft.config.election_timeout_max_ms / 1000).any_leader()
                return
            except NotAllowed as error:
                if not raft.is_pristine:
                    return
                logged = _log_once(logged, f"node {raft.id} cannot initialize the cluster: {error.message}")
            except Fatal:
                return
            except LevelMismatch as error:
                raft.fail(error)
                return
            except ConfigError as error:
                text = f"node {raft.id} cannot initialize the cluster: {error.message}; {error.hint or 'correct it'}"
                logged = _log_once(logged, text, logging.INFO if has_warned else logging.WARNING)
            except RaftError as error:
                logged = _log_once(logged, f"node {raft.id} waits to initialize the cluster: {error.message}")
            announcer.obstacle = logged
            await asyncio.sleep(BOOTSTRAP_RETRY_SECONDS)


async def _find_members(raft: Raft, members: dict[NodeId, Node]) -> None:
    await NodeAccess(raft).find_members(members)
    await _log_addresses(raft)


async def _log_addresses(raft: Raft) -> None:
    """Write the member addresses that an operator set while this node was stopped into the log, so that new members and
    clients learn them. Only a leader can do so; until then the write is retried."""
    while nodes := NodeAccess(raft).given_addresses:
        try:
            await raft.change_membership(SetNodes(nodes), retain=True)
        except Fatal:
            return
        except RaftError:  # this node does not lead
            await asyncio.sleep(BOOTSTRAP_RETRY_SECONDS)


def _log_once(logged: str | None, text: str, level: int = logging.INFO) -> str:
    """Log ``text`` unless it was the previous message, and return it."""
    if text != logged:
        log.log(level, "%s", text)
    return text
