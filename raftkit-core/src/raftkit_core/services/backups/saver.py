"""Writes one backup into the node's folder for them."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import RaftError
from raftkit_core.offline.backup_folder import BackupFolder, make_room, set_date
from raftkit_core.requests.reads import LinearizableReads
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.views import StateView
from raftkit_core.services.health.space import SpaceMonitor
from raftkit_core.util.loop_thread import start_in_thread

SAVE_SECONDS = 600.0
POOL = "backups"

type Write = Callable[[Path], Awaitable[object]]
"""Saves a backup as a new file."""


class BackupSaver:
    def __init__(self, core: StateView, identity: Identity, reads: LinearizableReads, space: SpaceMonitor) -> None:
        self._core = core
        self._identity = identity
        self._reads = reads
        self._space = space
        self._write: Write
        self.folder: BackupFolder | None = None
        """None if the node saves no backups."""
        self.is_named = False
        """Whether the settings name the folder. Otherwise it gets only the backups from before a migration."""
        self.newest_at: float | None = None
        """The date of the newest backup of the cluster that this node knows in its folder."""

    def use(self, folder: BackupFolder, write: Write, *, is_named: bool) -> None:
        self.folder = folder
        self.is_named = is_named
        self._write = write

    async def is_cluster_serving(self) -> bool:
        """If not, its data may be outdated, as after a mistaken restore, and the node's date has no majority."""
        try:
            await self._reads.confirm(ReadPolicy.READ_INDEX, 2 * self._core.engine.config.election_timeout_max)
        except RaftError:
            return False
        return True

    async def save(self, mark: str | None = None, write: Write | None = None) -> Path:
        """Save the present state, or what ``write`` gives. Raises: NoSpace; as ``admin.backup``."""
        folder = self.folder
        assert folder is not None, "the caller has checked"
        me = self._identity.current
        snapshot = self._core.engine.state.snapshot
        size_bytes = max(self._space.latest.state_bytes or 0, 0 if snapshot is None else snapshot.size_bytes)

        def new_file() -> Path:
            with suppress(RaftError):  # the folder may not exist yet
                folder.remove_leftovers()
            make_room(folder.path, size_bytes, self._core.config.disk_reserve_bytes)
            return folder.new_file(me.cluster_id or "", mark, me.group)

        file = await start_in_thread(new_file)
        await (write or self._write)(file)
        self.newest_at = self._core.clock.wall()
        await start_in_thread(set_date, file, self.newest_at)
        return file
