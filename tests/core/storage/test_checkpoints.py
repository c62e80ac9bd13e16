"""A folder travels as a snapshot. The receiver trusts no name in it."""

import asyncio
import os
import threading

import pytest

from raftkit_core.errors import StorageCorrupt, StorageError
from raftkit_core.storage import checkpoints
from raftkit_core.storage.checkpoints import FolderSnapshot, restore_folder
from raftkit_core.storage.guard import StoreGuard
from raftkit_core.storage.rows import RowSnapshot
from raftkit_core.testing.conformance.machine_case import stream

GUARD = StoreGuard("db", subject="state machine")
TREE = {"CURRENT": b"1", "empty": b"", "nothing": None, "sub": None, "sub/ü ..1.sst": bytes(range(256)) * 5000}


def tree_of(folder):
    return {
        path.relative_to(folder).as_posix(): path.read_bytes() if path.is_file() else None for path in folder.rglob("*")
    }


@pytest.fixture
def source(tmp_path):
    (folder := tmp_path / "source").mkdir()
    for name, content in TREE.items():
        (folder / name).mkdir() if content is None else (folder / name).write_bytes(content)
    return folder


async def chunks_of(folder):
    return [chunk async for chunk in FolderSnapshot(folder, GUARD)]


async def test_a_folder_arrives_whole_and_synced_and_its_source_is_removed(source, tmp_path, monkeypatch):
    chunks, target, synced = await chunks_of(source), tmp_path / "target", {}
    assert max(map(len, chunks)) <= 256 * 1024
    assert not source.exists()

    def note(status):
        assert threading.current_thread() is not threading.main_thread()
        synced[status.st_ino] = status.st_size

    monkeypatch.setattr(checkpoints, "sync_file", lambda descriptor: note(os.fstat(descriptor)))
    monkeypatch.setattr(checkpoints, "sync_folder", lambda folder: note(folder.stat()))
    await restore_folder(stream(chunks), target, GUARD)
    assert tree_of(target) == TREE
    assert synced == {path.stat().st_ino: path.stat().st_size for path in (tmp_path, target, *target.rglob("*"))}


@pytest.mark.parametrize("is_begun", [False, True])
@pytest.mark.parametrize("end", ["close", "aclose", "drop"])
async def test_a_released_snapshot_removes_its_folder(source, is_begun, end):
    snapshot = FolderSnapshot(source, GUARD)
    if is_begun:
        await anext(snapshot)
    assert source.exists()
    if end == "drop":
        del snapshot
    else:
        await snapshot.aclose() if end == "aclose" else snapshot.close()
        with pytest.raises(StorageError, match="closed"):
            await anext(snapshot)
    async with asyncio.timeout(10):
        while source.exists():  # noqa: ASYNC110 (the thread that has read it may drop it last)
            await asyncio.sleep(0.001)


@pytest.mark.needs("O_NOFOLLOW")
async def test_a_link_is_not_sent_and_its_target_stays(source, tmp_path):
    (other := tmp_path / "other").mkdir()
    (other / "file").touch()
    (source / "link").symlink_to(other)
    snapshot = FolderSnapshot(source, GUARD)
    for message in ("cannot be part of a snapshot", "closed"):
        with pytest.raises(StorageError, match=message):
            await anext(snapshot)
    assert tree_of(tmp_path) == {"other": None, "other/file": b""}


async def test_a_missing_folder_is_not_an_empty_one(tmp_path):
    with pytest.raises(StorageError, match="cannot read"):
        await chunks_of(tmp_path / "missing")


@pytest.mark.parametrize(
    "rows",
    [
        *([("file", name)] for name in ("", ".", "..", "../x", "{tmp}/x", "a/x", "..\\x", "x\0", "x/")),
        [("folder", "a"), ("file", "a/../../x")],
        [("folder", "..")],
        [("file", "a"), ("file", "a/x")],
        *([(first, "a"), (second, "a")] for first in ("file", "folder") for second in ("file", "folder")),
        [("link", "a")],
        [b"of no file"],
        [("file", "a"), ("folder", "b"), b"of no file"],
        [7],
    ],
    ids=ascii,
)
async def test_a_bad_snapshot_is_refused_and_leaves_nothing(rows, tmp_path):
    rows = [(row[0], row[1].format(tmp=tmp_path)) if isinstance(row, tuple) else row for row in rows]
    with pytest.raises(StorageCorrupt):
        await restore_folder(RowSnapshot(rows, GUARD), tmp_path / "target", GUARD)
    assert tree_of(tmp_path) == {}


async def test_a_stream_that_is_cut_or_fails_at_its_end_leaves_nothing(source, tmp_path):
    chunks = await chunks_of(source)
    for broken in (stream(chunks[:-1]), stream(chunks, StorageCorrupt("the checksum does not fit"))):
        with pytest.raises(StorageCorrupt):
            await restore_folder(broken, tmp_path / "target", GUARD)
        assert tree_of(tmp_path) == {}


async def test_a_cancelled_restore_leaves_nothing(source, tmp_path):
    chunks = await chunks_of(source)

    async def cancelling():
        yield chunks[0] + chunks[1]
        task.cancel()
        await asyncio.Event().wait()

    task = asyncio.ensure_future(restore_folder(cancelling(), tmp_path / "target", GUARD))
    await asyncio.wait([task])
    assert (task.cancelled(), tree_of(tmp_path)) == (True, {})


async def test_a_folder_that_exists_is_refused_untouched(source):
    with pytest.raises(StorageError):
        await restore_folder(RowSnapshot([], GUARD), source, GUARD)
    assert tree_of(source) == TREE


@pytest.mark.needs("names with a colon, or a final dot or space")
async def test_names_that_only_windows_refuses_travel_elsewhere(source, tmp_path):
    names = dict.fromkeys(["12:30.log", "dot.", "space "], b"")
    for name in names:
        (source / name).touch()
    await restore_folder(stream(await chunks_of(source)), tmp_path / "target", GUARD)
    assert tree_of(tmp_path / "target") == TREE | names
