"""Durable writes on systems without some calls: ``F_FULLFSYNC`` on macOS, no ``pread`` on Windows."""

import errno
import os
from pathlib import Path

import pytest

from raftkit_core.testing import SnapshotStorageConformance
from raftkit_core.testing.power import UnsyncedFiles
from raftkit_core.util import durable_files
from raftkit_core.util.durable_files import make_durable_folder, read_at, sync_data, sync_file, write_at, write_durably

FULL_SYNC = 51
"""Value of ``fcntl.F_FULLFSYNC`` on macOS."""


@pytest.mark.needs("syncs of folders")
def test_a_replaced_file_survives_a_power_loss_under_its_name(tmp_path: Path) -> None:
    path = tmp_path / "new" / "folder" / "marker"
    with UnsyncedFiles(tmp_path) as disk:
        make_durable_folder(path.parent)
        write_durably(path, b"first")
        write_durably(path, b"second")
        disk.cut()
    disk.restore()
    assert path.read_bytes() == b"second"
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_failed_replacement_leaves_the_old_file_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "marker"
    write_durably(path, b"first")

    def fail(descriptor: int) -> None:
        raise OSError(errno.EIO, "input/output error")

    monkeypatch.setattr(os, "fsync", fail)
    monkeypatch.setattr(durable_files, "_FULL_SYNC", None, raising=False)
    with pytest.raises(OSError, match="input/output error"):
        write_durably(path, b"second")
    assert path.read_bytes() == b"first"
    assert os.listdir(tmp_path) == ["marker"]


@pytest.mark.parametrize("sync", [sync_file, sync_data])
@pytest.mark.parametrize(
    ("answer", "fsyncs"),
    [(None, 0), (errno.ENOTSUP, 1), (errno.EIO, 0)],
    ids=["synced", "unknown to the file system", "failed"],
)
@pytest.mark.needs("fcntl")
def test_macos_flushes_the_drive_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync: object, answer: int | None, fsyncs: int
) -> None:
    calls: list[str] = []

    def full_sync(descriptor: int, command: int) -> int:
        assert command == FULL_SYNC
        if answer is not None:
            raise OSError(answer, os.strerror(answer))
        return 0

    monkeypatch.setattr(durable_files, "_FULL_SYNC", FULL_SYNC)
    monkeypatch.setattr("fcntl.fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda descriptor: calls.append("fsync"))
    monkeypatch.delattr(os, "fdatasync", raising=False)
    with (tmp_path / "file").open("wb") as file:
        if answer == errno.EIO:
            with pytest.raises(OSError, match="Input/output"):
                sync(file.fileno())  # type: ignore[operator]
        else:
            sync(file.fileno())  # type: ignore[operator]
    assert len(calls) == fsyncs


@pytest.fixture
def _without_posix_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("pread", "pwrite", "fdatasync", "O_DIRECTORY", "O_NOFOLLOW", "O_CLOEXEC"):
        monkeypatch.delattr(os, name, raising=False)


@pytest.mark.usefixtures("_without_posix_calls")
def test_reading_and_writing_at_an_offset_need_no_posix_calls(tmp_path: Path) -> None:
    write_durably(tmp_path / "file", b"0123456789")
    descriptor = durable_files.open_file(tmp_path / "file", os.O_RDWR)
    try:
        write_at(descriptor, b"xyz", 4)
        sync_data(descriptor)
        assert read_at(descriptor, 5, 3) == b"3xyz7"
    finally:
        os.close(descriptor)


@pytest.mark.usefixtures("_without_posix_calls")
class TestSnapshotsWithoutPosixCalls(SnapshotStorageConformance):
    url = "file:snapshots"
