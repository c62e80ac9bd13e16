"""Notices within seconds that a file of the node has vanished, or that an operator has asked it to rejoin.

A process goes on syncing a deleted file, so without this it would acknowledge writes that its next start cannot find.
A single file is damage, which the node repairs. If it cannot, or the log's whole folder is gone, the node withdraws: it
acknowledges nothing and grants no vote. It keeps running, because its memory may be the last copy of the state.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import ceil
from pathlib import Path

from msgspec import UNSET, UnsetType

from raftkit_core.errors import StorageError
from raftkit_core.runtime.recovery import snapshot_place
from raftkit_core.runtime.views import LogView
from raftkit_core.services.damage.rejoin import Rejoiner, restart_error
from raftkit_core.services.damage.repair import Repair
from raftkit_core.services.host import ServiceHost
from raftkit_core.services.store_identity import Identity
from raftkit_core.storage.data_folder import DataFolder, Rejoin, RestartToRejoin
from raftkit_core.storage.guard import damage_error
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.types.soundness import LOG, SNAPSHOT, STATE_MACHINE, lost_log_advice
from raftkit_core.types.space import UsesDisk
from raftkit_core.util.timeouts import in_step

LOOK_SECONDS = 1.0
IDLE_LOOK_SECONDS = 5.0
"""A node that writes nothing looks this often."""
ASK_AGAIN_SECONDS = 5.0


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
        core.file_faults.use_repairs(repair.found, self._lacks_log_file)
        identity.survives = core.file_faults.survives
        repair.cannot_rewrite_log = self._withdraw_if_missing
        if folder.watch(list(self._parts.values())):
            host.run(self._run, "file-watch")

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
        if core.worker.machine.durable and core.engine.state.snapshot is None:
            await self._save_snapshot_place(UNSET)  # this machine lets the log be purged without a snapshot
        while not core.file_faults.is_withdrawn:
            seen = core.engine.state.log.last
            if (rejoin := await self._look()) is not None and self._is_requested(rejoin):
                await self._restart(restart_error(self._id, self._folder, rejoin))
                return
            await self._list_snapshot()
            seconds = LOOK_SECONDS * core.engine.config.timeout_factor
            for _ in range(ceil(IDLE_LOOK_SECONDS / seconds)):
                await asyncio.sleep(in_step(seconds))
                if core.engine.state.log.last != seen or core.file_faults.is_withdrawn:
                    break
        await self._live_without_log()

    async def _look(self) -> Rejoin | None:
        """Act on missing files, and return the rejoin in progress."""
        core = self._core
        errors = core.stalls.errors
        try:
            missing, rejoin = await self._folder.look(list(self._parts.values()))
            if rejoin is not None and rejoin.is_moved and self._has_rejoined():
                await self._folder.end_rejoin()
        except Exception as error:
            errors.failed(self._folder, "look", error, "a deleted file may go unnoticed", is_polled=True)
            return None
        errors.succeeded(self._folder, "look")
        for (part, adapter), path in zip(self._parts.items(), missing, strict=True):
            if path is None or core.fatal is not None or core.file_faults.is_withdrawn:
                continue
            if part == LOG and path == adapter.local_folder():
                self._missing_log = path
                core.file_faults.withdraw()
            elif core.worker.applied is not None:
                self._repair.found(part, damage_error(path, subject=part, verb="read", what="it is missing"))
        return rejoin

    def _is_requested(self, rejoin: Rejoin) -> bool:
        return not rejoin.is_moved and rejoin.store_id in (None, self._identity.current.store_id)

    def _has_rejoined(self) -> bool:
        core = self._core
        record = core.engine.state.membership.committed.membership.nodes.get(self._id)
        is_member = record is not None and record.store_id in (None, self._identity.current.store_id)
        return is_member and self._joining() is None and not core.contact.catch_up.is_behind(core.clock.monotonic())

    async def _list_snapshot(self) -> None:
        """Record where the snapshot is. Behind a volatile machine that must not wait for the first snapshot, because
        the purge follows at once."""
        core = self._core
        if not core.worker.machine.durable or core.engine.state.snapshot is not None:
            await self._save_snapshot_place(snapshot_place(self._snapshots))

    async def _save_snapshot_place(self, place: str | UnsetType) -> None:
        if self._core.config.rejoin_after_damage and self._identity.current.has_snapshot_in != place:
            with suppress(StorageError):  # a failed write has stopped the node, or has made it withdraw
                await self._core.writer.in_turn(lambda: self._identity.save_snapshot_place(place))

    async def _live_without_log(self) -> None:
        """Rejoin if that is allowed, and otherwise wait for an operator."""
        core = self._core
        gone = f"{self._missing_log} is gone" if self._missing_log else str(core.file_faults.failed_write)
        advice = lost_log_advice(self._id, set(core.engine.effective.voter_ids) == {self._id})
        self._repair.announce(logging.CRITICAL, f"has lost its log, and acknowledges nothing more: {gone}; {advice}")
        refusal = None
        while True:
            try:
                if (rejoin := (await self._folder.look([]))[1]) is None or not self._is_requested(rejoin):
                    known = [node.peer for member, node in core.engine.effective.nodes.items() if member != self._id]
                    rejoin = await self._rejoiner.request(self._identity.current, gone, known)
            except StorageError as error:
                if error.message != refusal and core.config.rejoin_after_damage:
                    self._repair.announce(logging.ERROR, f"does not rejoin by itself: {error.message}")
                refusal = error.message
                await asyncio.sleep(ASK_AGAIN_SECONDS)
            else:
                await self._restart(restart_error(self._id, self._folder, rejoin))
                return

    async def _restart(self, error: RestartToRejoin) -> None:
        """Stop the node once another one leads. A transfer ends within an election timeout for each voter."""
        core = self._core
        core.file_faults.withdraw()
        for _ in core.engine.effective.voter_ids:
            if core.engine.is_leader:
                await asyncio.sleep(core.engine.config.election_timeout_max)
        core.fail(error)
