"""Decides what ``raftkit storage erase`` deletes on a server, and deletes it.

A state belongs to the log whose store id its membership records for the node. Different URLs prove nothing, because one
server has many names. A log keeps its id when it moves, so a state that the node has left still records it. Such a
state is known by the newer one in the node's settings.

A run must not make the next one delete more. Deleting a retired log destroys the proof that the node has moved. So if
``--storage`` names a log on a server, a state goes only while that log exists. And if the state is named alone, a
retired log is not deleted.
"""

import copy
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Literal, NoReturn

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.node.offline import Parts, adapters_of
from raftkit_cli.node.settings import NodeSettings
from raftkit_core.errors import RaftError, StorageCorrupt, StoreLostWrites
from raftkit_core.offline.machine import applied_by
from raftkit_core.offline.move import MOVED, MOVING
from raftkit_core.plugins.url import AdapterUrl
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.found import storage_in
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import index_of

Part = Literal["state_machine", "log"]

_RUN_ONCE = "if the node has left it, let the node apply a write with its new settings, stop it, and repeat this"
_NAME_THE_STATE = "if no node needs the state, name it with --state-machine, and leave out --storage"


@dataclass(frozen=True)
class Request:
    """``usual`` are the node's settings without the options ``--storage`` and ``--state-machine``."""

    settings: NodeSettings
    usual: NodeSettings
    names_log: bool
    names_state: bool


@dataclass(frozen=True)
class Kept:
    """Data that stays. ``advice`` says how to delete it; there is none if the node is known to need it."""

    location: str
    reason: str
    advice: str = ""


@dataclass(frozen=True)
class Plan:
    """``empties_node`` is True if the node has no other log, so that only its folder remains to be removed."""

    deleted: dict[Part, str]
    kept: dict[Part, Kept]
    empties_node: bool


@dataclass(frozen=True)
class _Log:
    """``exists`` includes a damaged log. A ``copy`` is the retired source or the unfinished target of a migration. A
    log is ``unknown`` if it is missing, or cannot be opened for the reason ``problem``."""

    url: str
    status: Literal["exists", "copy", "unknown"]
    store_id: str | None = None
    problem: str = ""


@dataclass(frozen=True)
class _State:
    """``store_id`` is that of its log, if it can be read. ``refusal`` is the error that forbids deleting the state."""

    location: str
    store_id: str | None = None
    refusal: RaftError | None = None
    is_left: bool | None = False
    """Whether the node has moved on to the state in its settings. None if that may be this one by another name."""


async def plan_erase(request: Request) -> Plan:
    """Decide without changing anything. Raises: CliError if it would have to guess; as ``erase_remote_data``."""
    parts = adapters_of(request.settings)
    log_location = await parts.log.erase_remote_data(parts.context, dry_run=True)
    log = await _inspect_log(request.settings)
    others = await _other_logs(request, log)
    state = await _inspect_state(request.settings)
    if state is not None and state.store_id is not None:
        state = replace(state, is_left=await _has_left(request))
    deleted: dict[Part, str] = {}
    kept: dict[Part, Kept] = {}
    if state is not None:
        if (stays := _why_state_stays(request, state, log, others, is_log_remote=can_erase(parts.log))) is not None:
            kept["state_machine"] = stays
        elif state.refusal is not None:
            raise state.refusal
        else:
            deleted["state_machine"] = state.location
    if log_location is not None:
        is_meant = request.names_log or _are_paired(request) or not can_erase(parts.machine)
        if is_meant or (state is not None and _belongs(request, state, log)):
            deleted["log"] = log_location
        else:
            reason = "it is not known to be the log of the named state"
            kept["log"] = Kept(log_location, reason, "if no node needs the log, name it with --storage")
    is_whole = state is None or _belongs(request, state, log)
    return Plan(deleted, kept, empties_node=log.status == "exists" and is_whole and not others and not kept)


async def carry_out(plan: Plan, settings: NodeSettings) -> None:
    """Delete the state first, so that an interrupted run leaves no state without its log."""
    parts = adapters_of(settings)
    if "state_machine" in plan.deleted:
        await parts.machine.erase_remote_data(parts.context, dry_run=False)
    if "log" in plan.deleted:
        await parts.log.erase_remote_data(parts.context, dry_run=False)


def can_erase(adapter: RaftLogStorage | RaftStateMachine) -> bool:
    """Whether the adapter has the optional method that deletes data on a server."""
    return type(adapter).erase_remote_data not in (RaftLogStorage.erase_remote_data, RaftStateMachine.erase_remote_data)


# --- the rules ------------------------------------------------------------------------------------------------------


def _why_state_stays(
    request: Request, state: _State, log: _Log, others: list[_Log], *, is_log_remote: bool
) -> Kept | None:
    """Return None if the state is to be deleted. Raises: CliError; the state's ``refusal``."""
    for other in others:
        if not _may_use(request, other, state, log):
            continue
        if state.is_left is None:
            reason = f"the node may use it with its log at {other.url}: the state in its settings is not a newer one"
            return Kept(state.location, reason, _RUN_ONCE)
        return None if state.is_left else Kept(state.location, f"the node uses it with its log at {other.url}")
    if _belongs(request, state, log):
        return None
    if log.status == "copy":
        reason = f"the log at {log.url} is only a copy that a migration has left"
        if request.names_state and not request.names_log:
            hint = "name the node's present log with --storage; if that is lost, first remove this copy"
            _refuse(state, reason, hint)
        return Kept(state.location, reason)
    if log.status == "exists":
        reason = f"it is not known to belong to the log at {log.url}"
    else:
        reason = f"its log may have moved, because none can be read at {log.url}{log.problem}"
    if request.names_state:
        is_folder_lost = log.status == "unknown" and not is_log_remote
        if request.names_log and not is_folder_lost:
            _refuse(state, reason, "if no node needs the state, leave out --storage to delete it alone")
        return None
    if not is_log_remote:  # no earlier run can have deleted that log, and this one would do nothing
        _refuse(state, reason, _NAME_THE_STATE)
    return Kept(state.location, reason, _NAME_THE_STATE)


def _may_use(request: Request, other: _Log, state: _State, log: _Log) -> bool:
    """Whether the node may run on ``state`` with its ``other`` log."""
    usual = request.usual
    if (other.url, request.settings.state_machine) == (_masked(usual.storage), usual.state_machine):
        return True  # whatever the state records: after a restore, it has the old store id until the node has rejoined
    if state.store_id is None:
        return log.status != "exists" and (request.names_log or _are_paired(request))
    return state.store_id == other.store_id


def _belongs(request: Request, state: _State, log: _Log) -> bool:
    """Whether ``log`` is the existing, unmoved log of ``state``. Damaged data has only the settings to say so."""
    if log.status != "exists":
        return False
    if state.store_id is None or log.store_id is None:
        return _are_paired(request)
    return state.store_id == log.store_id


def _are_paired(request: Request) -> bool:
    """Whether both the log and the state are named, or both are the node's usual ones."""
    given = request.settings
    usual = request.usual
    is_usual = (given.storage, given.state_machine) == (usual.storage, usual.state_machine)
    return is_usual or (request.names_log and request.names_state)


def _refuse(state: _State, reason: str, hint: str) -> NoReturn:
    if state.refusal is not None:
        raise state.refusal
    raise CliError("STORAGE", f"nothing was deleted, and the state at {state.location} stays: {reason}", hint=hint)


# --- what is there --------------------------------------------------------------------------------------------------


async def _inspect_state(settings: NodeSettings) -> _State | None:
    """Return None if there is no state on a server."""
    parts = adapters_of(settings)
    try:
        location = await parts.machine.erase_remote_data(parts.context, dry_run=True)
    except RaftError as error:
        return _State(_masked(settings.state_machine), refusal=error)
    if location is None:
        return None
    parts = adapters_of(settings, read_only=True)
    try:
        membership = (await applied_by(parts.machine, parts.context)).membership.membership
    except RaftError:  # a damaged state must be erasable
        return _State(location)
    node = membership.nodes.get(settings.node_id)
    return _State(location, None if node is None else node.store_id)


async def _has_left(request: Request) -> bool | None:
    """Whether the node's usual state is ahead of the named one, and has the same log. The usual one is read first, so
    one state with two names is never ahead of itself."""
    if request.settings.state_machine == request.usual.state_machine:
        return False
    found = []
    for settings in (request.usual, request.settings):
        try:
            parts = adapters_of(settings, read_only=True)
            if not parts.machine.durable:
                return False
            held = await applied_by(parts.machine, parts.context)
        except RaftError:
            return None
        node = held.membership.membership.nodes.get(settings.node_id)
        found.append((node and node.store_id, index_of(held.applied)))
    (usual_log, usual_index), (named_log, named_index) = found
    return (usual_log == named_log and usual_index > named_index) or None


async def _other_logs(request: Request, log: _Log) -> list[_Log]:
    """The logs besides ``log`` that the node may run on: the one in its settings, and the one in its folder."""
    found = []
    in_folder = storage_in(request.settings.data_dir)
    for url in dict.fromkeys((request.usual.storage, in_folder)):
        if url != request.settings.storage:
            settings = copy.copy(request.settings)
            settings.storage = url
            other = await _inspect_log(settings)
            is_same = log.status == "exists" and other.store_id == log.store_id
            if other.status == "exists" and not is_same:
                found.append(other)
    return found


async def _inspect_log(settings: NodeSettings) -> _Log:
    url = _masked(settings.storage)
    try:
        identity = await _read_identity(settings)
    except StorageCorrupt, StoreLostWrites:
        return _Log(url, "exists")
    except RaftError as error:
        return _Log(url, "unknown", problem=f" ({error.message})")
    if identity is None:
        return _Log(url, "unknown")
    return _Log(url, "copy" if identity.retired.startswith((MOVED, MOVING)) else "exists", identity.store_id)


async def _read_identity(settings: NodeSettings) -> StoreIdentity | None:
    """Return None if there is no log. Raises: RaftError."""
    parts = adapters_of(settings, read_only=True)
    try:
        return await _open_and_close(parts)
    except RaftError:
        if not can_erase(parts.log):
            raise
        # A log on a server is compared with the folder, which may be that of a later store, or remember a deleted log.
        parts = adapters_of(settings, read_only=True)
        with suppress(RaftError):
            if await parts.log.erase_remote_data(parts.context, dry_run=True) is None:
                return None
        parts.context.data_dir = None
        with suppress(Exception):  # a plugin may rely on a folder
            return await _open_and_close(parts)
        raise


async def _open_and_close(parts: Parts) -> StoreIdentity | None:
    try:
        return await parts.log.open(parts.context)
    finally:
        await parts.log.close()


def _masked(url: str) -> str:
    return AdapterUrl.parse(url).masked()
