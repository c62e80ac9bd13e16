"""Saves the data before the leader records new stored types, after which the earlier release no longer starts.

A migration may be wrong without raising, and then this file is the only way back. Files go only by age, so that no
hotfix displaces the one from before a bad release.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from raftkit_core.errors import BadRequest, RaftError, StorageError
from raftkit_core.offline.backup_folder import BEFORE_UPGRADE, DAY_SECONDS, BackupFolder, set_date
from raftkit_core.offline.seed import inspect
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.views import StateView
from raftkit_core.services.backups.saver import POOL, SAVE_SECONDS, BackupSaver
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.storage.snapshot_format import SnapshotCheck
from raftkit_core.system.levels import types_summary
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of
from raftkit_core.util.loop_thread import start_in_thread, thread_pool
from raftkit_core.util.new_files import new_file_in_thread, translated
from raftkit_core.util.timeouts import cancelled, within

log = logging.getLogger("raftkit")

DAYS_KEPT = 30
ADDED_TYPES_SECONDS = 30.0
"""The longest that writes wait for a backup if the release only adds types. It then goes on without one."""
STRAGGLER_SECONDS = 2.0
"""Once one voter has saved, the others get as long again, and this much more."""


class SaveBeforeUpgrade(msgspec.Struct, frozen=True, array_like=True, tag="save_before_upgrade"):
    """Save the state that still has these stored ``types``, and the command at ``index``. Result: whether the member
    has such a file now."""

    types: tuple[int, int]
    index: int


class BeforeUpgrade:
    """``date`` gives that of a majority of the voters."""

    def __init__(
        self,
        host: ServiceHost,
        core: StateView,
        identity: Identity,
        snapshots: RaftSnapshotStorage,
        saver: BackupSaver,
        date: Callable[[], float],
        knows_date: Callable[[], bool],
    ) -> None:
        self._host = host
        self._core = core
        self._identity = identity
        self._snapshots = snapshots
        self._saver = saver
        self._date = date
        self._knows_date = knows_date
        self._saved: tuple[Path, float] | None = None
        """The last file and its monotonic time, until its date is checked."""
        host.handle(SaveBeforeUpgrade, self._answer, bool)
        host.run(self._expire, "backups-expiry")

    # --- on the leader ------------------------------------------------------------------------------------------------

    def is_due(self, *, migrates: bool) -> bool:
        """Writes wait while the whole state is saved, so added types get a backup only in a named folder."""
        has_data = bool(self._core.worker.system.last_effect)
        return self._saver.folder is not None and has_data and (migrates or self._saver.is_named)

    async def ask_voters(self, *, migrates: bool) -> str | None:
        """Let the voters in contact save the state, while no command runs. Return why none of them could."""
        core = self._core
        host = self._host
        system = core.worker.system
        request = SaveBeforeUpgrade(types_summary(system.stored_types), system.last_effect)
        seconds = SAVE_SECONDS if migrates else ADDED_TYPES_SECONDS
        voters = [each for each in core.engine.effective.voter_ids if each == host.node_id or each in core.in_contact()]
        began = host.now()
        asking = [asyncio.Task(self._ask(each, request, seconds)) for each in voters]
        try:
            while waiting := [task for task in asking if not task.done()]:
                if any(task.done() and task.result() is None for task in asking):
                    await asyncio.wait(waiting, timeout=host.now() - began + STRAGGLER_SECONDS)
                    return None
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancelled(*asking)
        reasons = [task.result() for task in asking]
        return None if None in reasons else "; ".join(dict.fromkeys(filter(None, reasons)))

    async def _ask(self, voter: NodeId, request: SaveBeforeUpgrade, seconds: float) -> str | None:
        """Return why ``voter`` has no backup."""
        try:
            is_saved = await within(self._host.ask(voter, request, seconds), seconds, f"the backup of {voter}")
        except BadRequest:  # raftkit 0.1.25
            is_saved = False
        except (RaftError, TimeoutError) as error:
            return error.message if isinstance(error, RaftError) else str(error)
        return None if is_saved else f"{voter} saves none"

    # --- on each voter ------------------------------------------------------------------------------------------------

    async def _answer(self, request: SaveBeforeUpgrade, timeout: float) -> bool:
        if (folder := self._saver.folder) is None:
            return False
        with thread_pool.set(POOL):
            file = await start_in_thread(self._saved_before, folder, request.index) or await self._save(request)
            if file is not None:
                self._saved = file, self._host.now()
                await start_in_thread(set_date, file, self._date())
        return file is not None

    def _saved_before(self, folder: BackupFolder, index: int) -> Path | None:
        """The file in which an earlier attempt, or the upgrade before this one, has saved the same data."""
        me = self._identity.current
        with suppress(StorageError):
            for newest in list(folder.of_group(me.group, BEFORE_UPGRADE))[-1:]:
                saved = inspect(newest)
                if saved.header.cluster_id == me.cluster_id and index_of(saved.meta.last_log_id) >= index:
                    return newest
        return None

    async def _save(self, request: SaveBeforeUpgrade) -> Path | None:
        snapshot = self._core.engine.state.snapshot  # if the node is alone, the earlier release has written it
        is_whole = snapshot is not None and index_of(snapshot.last_log_id) >= request.index
        file = await self._saver.save(BEFORE_UPGRADE, self._copy_snapshot if is_whole else None)
        if types_summary(self._core.worker.system.stored_types) != request.types:  # the leader has not waited
            with translated(file, "write"):
                await start_in_thread(file.unlink)
            return None
        log.warning("node %s has saved the data from before the upgrade: %s", self._host.node_id, file)
        return file

    async def _copy_snapshot(self, file: Path) -> None:
        source = await self._snapshots.source()
        assert source is not None, "the engine knows of a snapshot"
        check = SnapshotCheck()
        try:
            async with new_file_in_thread(file) as new:
                async for chunk in source.open(0):
                    check.feed(chunk)
                    await start_in_thread(new.write, chunk)
                check.finish()
                await start_in_thread(new.finish)
        finally:
            await source.close()

    async def _expire(self) -> None:
        """Not at the start, when the clock may still be wrong, and only by a date that a majority has."""
        while True:
            await asyncio.sleep(self._core.config.backup_interval_ms / 1000)
            folder = self._saver.folder
            if folder is not None and await self._saver.is_cluster_serving() and self._knows_date():
                with suppress(RaftError, TimeoutError), thread_pool.set(POOL):
                    await within(self._prune(folder), SAVE_SECONDS, f"pruning {folder.path}")

    async def _prune(self, folder: BackupFolder) -> None:
        if self._saved is not None:  # a lone node's clock may have been behind then, as after a boot
            file, saved_at = self._saved
            await start_in_thread(set_date, file, self._date() - (self._host.now() - saved_at))
            self._saved = None
        until = self._date() - DAYS_KEPT * DAY_SECONDS
        await start_in_thread(folder.prune_upgrades, self._identity.current.group, until)
