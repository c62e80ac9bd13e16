"""``admin.backup`` streams in bounded memory, and leaves nothing behind on a full disk."""

import errno
import os
import tracemalloc

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.errors import StorageError
from raftkit_core.types.kv import Put
from raftkit_core.util import new_files

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

SIZE_MB = int(os.environ.get("RAFTKIT_BACKUP_MB", "100"))


async def test_a_large_backup_needs_little_memory_and_fails_cleanly(tmp_path, monkeypatch):
    options = {"storage": "sqlite:raft.db", "state_machine": "sqlite-kv", "data_dir": tmp_path / "n1"}
    async with open_raft("n1", network="memory:big", initial_cluster={"n1": Node("memory:big/n1")}, **options) as raft:
        for number in range(SIZE_MB):
            await raft.write_many([Put(f"{number}/{each}", os.urandom(100_000)) for each in range(10)], timeout=60)
        (folder := tmp_path / "backups").mkdir()
        tracemalloc.start()
        try:
            saved = await raft.admin.backup(folder / "whole")
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert saved.size_bytes == (folder / "whole").stat().st_size > SIZE_MB * 1_000_000
        assert peak_bytes < 40_000_000

        def fail(descriptor):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        monkeypatch.setattr(new_files, "sync_file", fail)
        with pytest.raises(StorageError, match="No space left"):
            await raft.admin.backup(folder / "second")
        assert [each.name for each in folder.iterdir()] == ["whole"]
        await raft.kv_put("it goes on", b"")
