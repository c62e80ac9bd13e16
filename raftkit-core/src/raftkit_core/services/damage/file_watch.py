"""Notices within seconds that a file of the node has vanished, or that an operator has asked it to rejoin.

A process goes on syncing a deleted file, so without this it would acknowledge writes that its next start cannot find.
A single file is damage, which the node repairs. If it cannot, or the log's whole folder is gone, the node withdraws: it
acknowledges nothing and grants no vote. It keeps running, because its memory may be the last copy of the state.

Damage in a durable state machine cannot be repaired while the node runs. It goes on voting, keeps its snapshot and
its log for the next start, and rejoins if it may.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import ceil, inf
from pathlib import Path

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import RaftError, StorageError
from raftkit_core.runtime.recovery import state_place
from raftkit_core.runtime.views import LogView
from raftkit_core.services.damage.rejoin import Rejoiner, restart_error
from raftkit_core.services.damage.repair import Repair
from raftkit_core.services.host import ServiceHost
from raftkit_core.services.store_identity import Identity
from raftkit_core.storage.data_folder import DataFolder, Rejoin, RestartToRejoin
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.storage.guard import damage_behind, damage_error
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.storage.lock import is_watched
from raftkit_core.types.soundness import LOG, SNAPSHOT, STATE_MACHINE, lost_log_advice
from raftkit_core.types.space import UsesDisk
from raftkit_core.util.timeouts import in_step, within

LOOK_SECONDS = 1.0
IDLE_LOOK_SECONDS = 5.0
"""A node that writes nothing looks this often."""
ASK_AGAIN_SECONDS = 5.0
TRANSFER_AGAIN_SECONDS = 60.0
ASKS_BEFORE_A_STOP = 4
SAVE_AT_STOP_SECONDS = 10.0
_MISSING = "it is missing, or a copy has replaced it"


class FileWatch:
    """``joining`` says why the node is not ready yet, as ``Raft.joining`` does."""

    def __init__(
        self,
        host: ServiceHost,
        core: LogView,
        identity: Identity,
        folder: DataFolder,
        snapshots: RaftSnapshotStorage,
        repair: Repair,
        rejoiner: Rejoiner,
        joining: Callable[[], str | None],
    ) -> None:
        self._core = core
        self._identity = identity
        self._folder = folder
        self._snapshots = snapshots
        self._repair = repair
        self._rejoiner = rejoiner
        self._joining = joining
        self._id = host.node_id
        self._parts: Mapping[str, UsesDisk] = {
            LOG: core.writer.storage,
            SNAPSHOT: snapshots,
            STATE_MACHINE: core.worker.machine,
        }
        self._missing_log: Path | None = None
        self._redirection: str | None = None
        self._refusal: str | None = None
        self._asked_at = -inf
        self._transferred_at = -inf
        core.file_faults.use_repairs(repair.found, self._lacks_log_file)
        identity.survives = core.file_faults.survives
        repair.cannot_rewrite_log = self._withdraw_if_missing
        if folder.watch(list(self._parts.values())):
            if core.config.rejoin_after_damage:
                core.file_faults.allow_rejoin()
            host.run(self._run, "file-watch")

    async def keeps_data(self, timeout: float) -> bool:
        """Whether this node's files are in place and undamaged, and nobody is about to set them aside."""

        def may_go() -> bool:
            return self._folder.may_be_set_aside() or any(map(self._folder.missing_path, self._parts.values()))

        with suppress(StorageError, TimeoutError):
            is_kept = not await within(in_thread(may_go), timeout, "a look at the data folder")
            if not is_kept:
                await within(self._look(), timeout, "a look at the data folder")  # act on a loss at once
            return is_kept and not self._repair.damaged and not self._core.file_faults.is_withdrawn
        return False

    async def save_state_at_stop(self) -> None:
        """An operator who has deleted the wrong file may stop the node at once. Closing that file would lose it."""
        core = self._core
        if not core.worker.machine.durable or core.fatal is not None or core.file_faults.is_withdrawn:
            return
        try:
            await within(self._save_lost_state(), SAVE_AT_STOP_SECONDS, "it")
        except Exception as error:  # the node must still close
            self._repair.announce(logging.ERROR, f"stops without a snapshot of its state: {error}")

    async def _save_lost_state(self) -> None:
        if await in_thread(self._folder.missing_path, self._parts[STATE_MACHINE]):
            await self._look()
        if STATE_MACHINE in self._repair.damaged and not self._core.file_faults.is_withdrawn:
            await self._repair.until_state_is_saved()

    def _lacks_log_file(self) -> bool:
        try:
            self._missing_log = self._folder.missing_path(self._parts[LOG])
        except Exception:  # the caller has an error of its own to report
            return False
        return self._missing_log is not None

    def _withdraw_if_missing(self) -> None:
        if self._lacks_log_file():
            self._core.file_faults.withdraw()

    async def _run(self) -> None:
        core = self._core
        await self._list_state()
        while not core.file_faults.is_withdrawn:
            seen = core.engine.state.log.last
            rejoin = await self._look()
            if STATE_MACHINE in self._repair.damaged and not core.file_faults.is_withdrawn:
                rejoin = await self._replace_state() or rejoin
            if rejoin is not None and await self._is_requested(rejoin):
                await self._restart(restart_error(self._id, self._folder, rejoin))
                return
            seconds = LOOK_SECONDS * core.engine.config.timeout_factor
            for _ in range(ceil(IDLE_LOOK_SECONDS / seconds)):
                await asyncio.sleep(in_step(seconds))
                if core.engine.state.log.last != seen or core.file_faults.is_withdrawn:
                    break
        if core.file_faults.failed_apply is None:
            await self._live_without_log()
        else:
            await self._rejoin_or_stop(core.file_faults.failed_apply)

    async def _look(self) -> Rejoin | None:
        """Act on missing files, and return the rejoin in progress."""
        core = self._core
        errors = core.stalls.errors
        try:
            missing, rejoin = await self._folder.look(list(self._parts.values()))
            is_detached = any(missing) and await in_thread(self._folder.detachment) is not None
            if rejoin is not None and rejoin.is_moved and self._has_rejoined():
                await self._folder.end_rejoin()
        except Exception as error:
            errors.failed(self._folder, "look", error, "a deleted file may go unnoticed", is_polled=True)
            return None
        errors.succeeded(self._folder, "look")
        self._warn_of_redirection()
        for (part, adapter), path in zip(self._parts.items(), missing, strict=True):
            if path is None or core.fatal is not None or core.file_faults.is_withdrawn:
                continue
            if is_detached or (part == LOG and path == adapter.local_folder()):
                self._missing_log = path
                core.file_faults.withdraw()
            elif core.worker.applied is not None:
                self._repair.found(part, damage_error(path, subject=part, verb="read", what=_MISSING))
        reasons = self._repair.errors(STATE_MACHINE)
        is_back = reasons and not any(missing) and all(reason.endswith(_MISSING) for reason in reasons)
        if is_back and any(map(is_watched, core.worker.machine.local_files())):  # so they are the same files
            self._repair.note_state_is_back()
        return rejoin

    def _warn_of_redirection(self) -> None:
        found = self._folder.last_redirection
        if found not in (None, self._redirection):
            advice = "the node goes on with the same files, but correct the path before its next start"
            self._repair.announce(logging.WARNING, f"finds that {found}; {advice}")
        self._redirection = found

    async def _replace_state(self) -> Rejoin | None:
        """Try to rejoin. Meanwhile a leader that cannot build snapshots lets another node lead."""
        core = self._core
        now = core.clock.monotonic()
        if core.engine.is_leader and core.worker.builder.error and now >= self._transferred_at + TRANSFER_AGAIN_SECONDS:
            self._transferred_at = now
            with suppress(RaftError):
                await core.ask(ASK_AGAIN_SECONDS, core.event(Engine.handle_transfer_leader), None)
        if now < self._asked_at + ASK_AGAIN_SECONDS:
            return None
        self._asked_at = now
        return await self._ask_to_rejoin(self._repair.errors(STATE_MACHINE)[0])

    async def _ask_to_rejoin(self, reason: str) -> Rejoin | None:
        """Return an operator's request, or this node's own if the leader confirms it."""
        engine = self._core.engine
        known = [node.peer for member, node in engine.effective.nodes.items() if member != self._id or engine.is_leader]
        try:
            if (rejoin := (await self._folder.look([]))[1]) is not None and await self._is_requested(rejoin):
                return rejoin
            if not self._core.file_faults.has_log_again:
                return await self._rejoiner.request(self._identity.current, reason, known)
        except StorageError as error:
            if error.message != self._refusal and self._core.config.rejoin_after_damage:
                self._repair.announce(logging.ERROR, f"does not rejoin by itself: {error.message}")
            self._refusal = error.message
        return None

    async def _is_requested(self, rejoin: Rejoin) -> bool:
        """A request does not count while a restart would begin the new store in the wrong place."""
        if rejoin.is_moved or rejoin.store_id not in (None, self._identity.current.store_id):
            return False
        return self._folder.last_redirection is None and await in_thread(self._folder.detachment) is None

    def _has_rejoined(self) -> bool:
        core = self._core
        record = core.engine.state.membership.committed.membership.nodes.get(self._id)
        is_member = record is not None and record.store_id in (None, self._identity.current.store_id)
        return is_member and self._joining() is None and not core.contact.catch_up.is_behind(core.clock.monotonic())

    async def _list_state(self) -> None:
        """Record where the state is. That must not wait for the first snapshot, because the purge follows at once."""
        place = state_place(self._core.worker.machine, self._snapshots)
        if self._core.config.rejoin_after_damage and self._identity.current.has_snapshot_in != place:
            with suppress(StorageError):  # a failed write has stopped the node, or has made it withdraw
                await self._core.writer.in_turn(lambda: self._identity.save_snapshot_place(place))

    async def _live_without_log(self) -> None:
        """Rejoin if that is allowed, and otherwise wait for an operator."""
        core = self._core
        gone = f"{self._missing_log} is gone" if self._missing_log else str(core.file_faults.failed_write)
        advice = lost_log_advice(self._id, set(core.engine.effective.voter_ids) == {self._id})
        self._repair.announce(logging.CRITICAL, f"has lost its log, and acknowledges nothing more: {gone}; {advice}")
        while (rejoin := await self._ask_to_rejoin(gone)) is None:
            await asyncio.sleep(ASK_AGAIN_SECONDS)
            is_back = await in_thread(self._is_back)
            if is_back and not core.file_faults.has_log_again:
                self._repair.announce(logging.WARNING, "has its files again; restart it, and leave them where they are")
            core.file_faults.note_log_files(are_back=is_back)
        await self._restart(restart_error(self._id, self._folder, rejoin))

    def _is_back(self) -> bool:
        with suppress(Exception):  # as in _look, which has reported it
            is_back = self._missing_log is not None and self._missing_log.exists()
            return is_back and self._folder.is_back(self._parts[LOG]) and self._folder.detachment() is None
        return False

    async def _rejoin_or_stop(self, error: BaseException) -> None:
        for _ in range(ASKS_BEFORE_A_STOP):
            if (rejoin := await self._ask_to_rejoin(str(damage_behind(error)))) is not None:
                return await self._restart(restart_error(self._id, self._folder, rejoin))
            await asyncio.sleep(ASK_AGAIN_SECONDS)
        self._core.fail(error)

    async def _restart(self, error: RestartToRejoin) -> None:
        """Stop the node once another one leads. A transfer ends within an election timeout for each voter."""
        core = self._core
        core.file_faults.withdraw()
        for _ in core.engine.effective.voter_ids:
            if core.engine.is_leader:
                await asyncio.sleep(core.engine.config.election_timeout_max)
        core.fail(error)
