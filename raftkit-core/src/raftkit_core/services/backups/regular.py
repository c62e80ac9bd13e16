"""Saves a backup whenever the newest one in the folder is too old, and deletes the old ones.

The files decide, and not a timer. So a restart adds no backup, and nodes that share a folder take turns.
"""

import asyncio
import logging
from contextlib import suppress

from raftkit_core.errors import NoSpace, RaftError, StorageError
from raftkit_core.offline.backup_folder import BackupFolder, dates_of
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.views import StateView
from raftkit_core.services.backups.saver import POOL, SAVE_SECONDS, BackupSaver
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.util.loop_thread import start_in_thread, thread_pool
from raftkit_core.util.timeouts import within

log = logging.getLogger("raftkit")

DAYS_KEPT = 7
RETRY_SECONDS = 60.0
STAGGER = 0.02
"""Each member waits this fraction of the interval longer than the one before it, whose file it may then find."""
TURNS_MAX = 7


class RegularBackups:
    def __init__(self, host: ServiceHost, core: StateView, identity: Identity, saver: BackupSaver) -> None:
        self._host = host
        self._core = core
        self._identity = identity
        self._saver = saver
        self._interval = core.config.backup_interval_ms / 1000
        self.error: str | None = None
        """Why the last backup has failed."""

    def start(self, folder: BackupFolder) -> None:
        self._host.run(lambda: self._run(folder), "backups")

    async def _run(self, folder: BackupFolder) -> None:
        while True:
            while self._awaits_types() or not await self._saver.is_cluster_serving():  # noqa: ASYNC110
                await asyncio.sleep(self._core.engine.config.election_timeout_max)
            try:
                with thread_pool.set(POOL):
                    seconds = await within(self._save_if_due(folder), 2 * SAVE_SECONDS, f"a backup in {folder.path}")
                self.error = None
            except (RaftError, OSError) as error:
                self._report(error)
                seconds = min(self._interval, RETRY_SECONDS)
            await asyncio.sleep(seconds)

    def _awaits_types(self) -> bool:
        """Until its types are recorded, a lone node's snapshot is that of the earlier release, and must stay."""
        worker = self._core.worker
        machine = worker.machine
        if not isinstance(machine, EffectMachine) or worker.system.stored_types:
            return False
        return worker.system.level(machine.name) >= machine.leader_runs_from

    def _report(self, error: RaftError | OSError) -> None:
        text = error.message if isinstance(error, RaftError) else str(error)
        if isinstance(error, NoSpace):
            text += "; free space there, or lower backups_kept"
        if self.error is None or (not isinstance(error, NoSpace) and text != self.error):  # free space varies
            log.error("node %s cannot save a backup: %s", self._host.node_id, text)
        self.error = text

    async def _save_if_due(self, folder: BackupFolder) -> float:
        """Return the time until the next one."""
        cluster_id = self._identity.current.cluster_id or ""
        turn = sum(member < self._host.node_id for member in self._core.engine.effective.nodes)
        interval = self._interval * (1 + STAGGER * min(turn, TURNS_MAX))
        if (saved_at := await start_in_thread(_newest_date, folder, cluster_id)) is not None:
            self._saver.newest_at = saved_at
            if (age := abs(self._core.clock.wall() - saved_at)) < interval:
                return interval - age

        def prune() -> None:
            folder.prune(cluster_id, self._core.config.backups_kept, log.warning, DAYS_KEPT)

        try:
            await self._saver.save()
        except NoSpace:
            await start_in_thread(prune)  # the setting may have been lowered for that reason
            await self._saver.save()
        await start_in_thread(prune)
        return interval


def _newest_date(folder: BackupFolder, cluster_id: str) -> float | None:
    with suppress(StorageError):  # saving one creates the folder, or says what is wrong
        return max(dates_of(folder.backups(cluster_id)[-1:]).values(), default=None)
    return None
