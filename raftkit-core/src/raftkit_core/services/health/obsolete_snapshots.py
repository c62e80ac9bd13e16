"""Deletes the snapshot of a node with a durable state machine, once the log is purged beyond it.

Only entries that the machine has synced are purged beyond a snapshot, so no start needs it. No peer can use it either,
because the entries after it are gone.
"""

import asyncio

from msgspec import UNSET

from raftkit_core.engine.engine import Engine
from raftkit_core.engine.progress import ProgressState
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.recovery import state_place
from raftkit_core.runtime.views import LogView
from raftkit_core.services.health.space import SpaceMonitor
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.timeouts import in_step, within

LOOK_FOR_OBSOLETE_SECONDS = 1.0
UNFETCHED_SECONDS = 60.0
"""A new snapshot stays for this long unless it is downloaded, because a backup may have asked for it."""
DELETE_SECONDS = 60.0
RETRY_DELETE_SECONDS = 10.0


class ObsoleteSnapshots:
    def __init__(
        self, host: ServiceHost, core: LogView, snapshots: RaftSnapshotStorage, identity: Identity, space: SpaceMonitor
    ) -> None:
        self._core = core
        self._snapshots = snapshots
        self._identity = identity
        self._space = space
        self._seen = core.engine.state.snapshot
        self._kept_until = 0.0
        if core.worker.machine.durable:
            host.run(self._run, "obsolete-snapshots")

    def note_download(self) -> None:
        """Somebody has opened the current snapshot. A second backup of the same moment still finds it."""
        self._keep_for(LOOK_FOR_OBSOLETE_SECONDS)

    def _keep_for(self, seconds: float) -> None:
        self._seen = self._core.engine.state.snapshot
        self._kept_until = self._core.clock.monotonic() + seconds

    async def _run(self) -> None:
        core = self._core
        while True:
            await asyncio.sleep(in_step(LOOK_FOR_OBSOLETE_SECONDS * core.engine.config.timeout_factor))
            snapshot = core.engine.state.snapshot
            if snapshot is not self._seen:
                self._keep_for(UNFETCHED_SECONDS)
            elif snapshot is not None and not core.engine.state.has_usable_snapshot and not self._is_wanted():
                await self._delete(snapshot)

    def _is_wanted(self) -> bool:
        """A node that has lost its log or its state keeps whatever it still has."""
        core = self._core
        is_sent = any(each.state is ProgressState.SNAPSHOT for each in (core.engine.progress or {}).values())
        has_loss = core.file_faults.is_withdrawn or not core.engine.machine_keeps_state
        return is_sent or has_loss or core.clock.monotonic() < self._kept_until

    async def _delete(self, snapshot: SnapshotMeta) -> None:
        core = self._core
        errors = core.stalls.errors
        try:
            # Release 0.1.18 has recorded the snapshot's folder, and would take its absence for damage.
            if self._identity.current.has_snapshot_in not in (UNSET, state_place(core.worker.machine, self._snapshots)):
                await core.writer.in_turn(lambda: self._identity.save_snapshot_place(UNSET))
            await within(self._snapshots.delete_obsolete(snapshot), DELETE_SECONDS, "deleting a snapshot")
            is_deleted = await within(self._snapshots.current(), DELETE_SECONDS, "finding the snapshot") is None
        except Exception as error:
            core.check_running()
            errors.failed(self._snapshots, "delete_obsolete", error, "an obsolete snapshot takes space")
            is_deleted = False
        if is_deleted:
            self._space.note_deleted_snapshot(snapshot.size_bytes)
            core.notify(core.event(Engine.handle_deleted_snapshot), snapshot)
        else:
            self._keep_for(RETRY_DELETE_SECONDS)
