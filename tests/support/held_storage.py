"""The storage plugin ``held:``, for node processes: SQLite and snapshot files whose writes a test can hold up.

Writes to the log wait while the node's folder has the file ``log.hold``, and writes to a snapshot while it has
``snapshot.hold``. A write that waits creates ``log.held`` or ``snapshot.held``.
"""

import asyncio
import shutil
from pathlib import Path

from raftkit_core import hookimpl
from raftkit_core.storage.file_snapshots import FileSnapshotStorage
from raftkit_sqlite.log_storage import SqliteLogStorage


def install(folder: Path) -> None:
    """Make the plugin known to ``python -m`` in ``folder``."""
    shutil.copy(__file__, folder)
    info = folder / "held_storage-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: held-storage\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[raftkit]\nheld = held_storage\n")


def held_by(hold: Path, write):
    async def write_when_released(data):
        while hold.exists():  # noqa: ASYNC240
            hold.with_suffix(".held").touch()
            await asyncio.sleep(0.02)
        await write(data)

    return write_when_released


class HeldLog(SqliteLogStorage):
    def write(self, batch):
        return held_by(self.path.with_name("log.hold"), super().write)(batch)


class HeldSnapshots(FileSnapshotStorage):
    async def sink(self, snapshot_id, *, resume=False):
        sink = await super().sink(snapshot_id, resume=resume)
        sink.write = held_by(self.folder.with_name("snapshot.hold"), sink.write)
        return sink


@hookimpl
def raftkit_register_storage(registry):
    registry.add(
        "held",
        lambda url, context: HeldLog("raft.db"),
        snapshots=lambda url, context: HeldSnapshots(context.data_dir / "snapshots"),
    )
