"""What the kits' simulated power loss leaves of folders."""

from pathlib import Path

import pytest

from raftkit_core.testing.power import UnsyncedFiles, files_in
from raftkit_core.util.durable_files import sync_folder, write_durably


@pytest.mark.needs("syncs of folders")
def test_a_folder_that_was_never_synced_survives_as_an_empty_folder(tmp_path: Path) -> None:
    with UnsyncedFiles(tmp_path) as files:
        for name in ("scratch", "synced"):
            (tmp_path / name).mkdir()
        (tmp_path / "scratch" / "lost").write_bytes(b"lost")
        write_durably(tmp_path / "synced" / "kept", b"kept")
        sync_folder(tmp_path)
        files.cut()
        files.restore()
    assert files_in(tmp_path) == {
        tmp_path / "scratch": None,
        tmp_path / "synced": None,
        tmp_path / "synced" / "kept": b"kept",
    }
