"""What the segment log costs in space, reads and syncs, how it meets a full disk, and whose folders it refuses."""

import errno
import itertools
import os
import shutil
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
from segment_logs import abandon, files_in, held_in, make_small, store_in, write_sample

from raftkit_core.errors import IdentityError, StorageCorrupt, StorageError, StorageFull, StorageLocked
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.lock import is_in_place
from raftkit_core.storage.segments import files, manifest, records, store
from raftkit_core.testing.conformance.failing_files import failing_operation
from raftkit_core.testing.conformance.kit import changed
from raftkit_core.testing.conformance.log_case import context, entries, identity, log_id, vote

PAYLOAD = b"p" * 300


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    make_small(monkeypatch)


@pytest.fixture
def log(tmp_path):
    with closing(store_in(tmp_path)) as opened:
        opened.open()
        opened.save_identity(identity())
        yield opened


def append(log, start, stop):
    for entry in entries(1, start, stop, PAYLOAD):
        log.write(LogBatch(entries=[entry]))


def sizes(data_dir):
    return [path.stat().st_size for path in sorted(data_dir.glob("log/*.seg"))]


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


def calls_of(monkeypatch, owner, name):
    calls, function = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: (calls.append(arguments), function(*arguments))[1])
    return calls


@pytest.mark.needs("pwrite")
def test_a_batch_is_one_write_one_sync_and_a_note_in_a_file_that_does_not_grow(log, tmp_path, monkeypatch):
    append(log, 0, 1)
    before, calls = sizes(tmp_path), [calls_of(monkeypatch, os, name) for name in ("pwrite", "fdatasync", "fsync")]
    log.write(LogBatch(vote(2), None, log_id(1, 0), entries(2, 1, 5), log_id(2, 1)))
    assert (len(calls[0]), len(calls[1] + calls[2]), sizes(tmp_path)) == (2, 1, before)


@pytest.mark.slow
def test_the_work_of_an_open_and_of_a_read_does_not_grow_with_the_log(log, tmp_path, monkeypatch):
    append(log, 0, 2000)
    abandon(log)
    assert len(sizes(tmp_path)) > 80
    reads = calls_of(monkeypatch, records.Framing, "read")
    with closing(store_in(tmp_path)) as again:
        again.open()
        assert len(reads) < 30
        reads.clear()
        assert again.read(1000, 1001, 0) == entries(1, 1000, 1001, PAYLOAD)
        assert len(reads) < 6
        assert again.payload_bytes(3, 1990) == 1987 * len(PAYLOAD)
        assert len(reads) < 70


def test_a_purge_deletes_segments_and_a_shrink_the_rest(log, tmp_path):
    append(log, 0, 200)
    log.write(LogBatch(purge_upto=log_id(1, 189)))
    assert len(sizes(tmp_path)) <= 3
    log.shrink()
    assert len(log.read(190, 200, 10**6)) == 10
    log.write(LogBatch(purge_upto=log_id(1, 199)))
    log.shrink()
    assert sizes(tmp_path) == [files.SEGMENT_BYTES_MIN]


def test_segments_stay_small_on_a_nearly_full_disk(log, tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**9, free=50_000))
    append(log, 0, 100)
    assert max(sizes(tmp_path)) == files.SEGMENT_BYTES_MIN


@pytest.fixture
def disk(monkeypatch):
    """While ``is_full`` is set, no file can grow."""
    disk, pwrite = SimpleNamespace(is_full=False), os.pwrite

    def write(descriptor, data, offset):
        if disk.is_full and offset + len(data) > os.fstat(descriptor).st_size:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write)
    return disk


@pytest.mark.needs("pwrite")
def test_on_a_full_disk_a_write_fails_but_the_log_opens_and_can_be_purged(log, disk, tmp_path):
    append(log, 0, 100)
    disk.is_full = True
    with pytest.raises(StorageFull):
        log.write(LogBatch(entries=entries(1, 100, 200, PAYLOAD)))
    with pytest.raises(StorageError, match="earlier write failed"):
        log.write(LogBatch(vote=vote(2)))
    log.close()
    with closing(store_in(tmp_path)) as again:
        again.open()
        again.write(LogBatch(purge_upto=log_id(1, 97)))
    assert len(sizes(tmp_path)) <= 2
    assert held_in(tmp_path).entries == tuple(entries(1, 98, 100, PAYLOAD))


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EMFILE, errno.EIO], ids=errno.errorcode.get)
def test_an_error_while_the_spare_was_filled_stops_nothing(log, code, monkeypatch):
    append(log, 0, 1)
    with monkeypatch.context() as patch:
        patch.setattr(files, "open_file", raising(OSError(code, os.strerror(code))))
        tries = calls_of(patch, files, "open_file")
        append(log, 1, 4)
    assert len(tries) == 1
    append(log, 4, 40)
    assert log.read(0, 40, 10**6) == entries(1, 0, 40, PAYLOAD)


def test_a_log_needs_no_thread_for_the_spare(log, monkeypatch):
    monkeypatch.setattr(files, "Thread", threading.Thread)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", raising(RuntimeError("can't start new thread")))
        append(log, 0, 20)
    append(log, 20, 60)
    assert log.read(0, 60, 10**6) == entries(1, 0, 60, PAYLOAD)


def test_a_segment_is_filled_in_small_writes(log, monkeypatch):
    writes = calls_of(monkeypatch, files, "write_at")
    log.write(LogBatch(entries=entries(1, 0, 1, b"p" * 200_000)))
    assert max(len(data) for _, data, _ in writes) <= 64 * 1024


@pytest.mark.slow
@pytest.mark.parametrize("work", ["purge", "shrink"])
def test_a_failure_to_free_space_fails_no_write(work, tmp_path):
    for number in itertools.count(2 if work == "purge" else 0):  # a purge first writes and syncs its record
        with closing(store_in(folder := tmp_path / str(number))) as log:
            log.open()
            append(log, 0, 40)
            purge = LogBatch(purge_upto=log_id(1, 39))
            if work == "shrink":
                log.write(purge)
            with failing_operation(folder, number) as calls:
                log.write(purge) if work == "purge" else log.shrink()
            append(log, 40, 41)
            abandon(log)
        assert held_in(folder).entries == tuple(entries(1, 40, 41, PAYLOAD))
        assert len(sizes(folder)) == 1
        if len(calls) <= number:
            break
    assert "unlink" in calls


def test_a_log_that_is_closed_after_a_complete_purge_keeps_no_entry(log, tmp_path):
    append(log, 0, 2)
    log.write(LogBatch(purge_upto=log_id(1, 1)))
    log.close()
    assert not any(PAYLOAD[:50] in content for content in files_in(tmp_path).values())


@pytest.mark.needs("shared file locks in Python")
def test_a_node_and_a_command_that_inspects_keep_each_other_out(log, tmp_path):
    with closing(store.SegmentStore(tmp_path / "log", changed(context(), read_only=True))) as reader:
        with pytest.raises(StorageLocked, match="held by node n1"):
            reader.open()
        log.close()
        reader.open()
        with pytest.raises(StorageLocked, match="a command that reads it"):
            store_in(tmp_path).open()


def test_opening_a_closed_log_changes_no_file(tmp_path):
    write_sample(tmp_path, is_closed=True)
    held_in(tmp_path)
    before = files_in(tmp_path)
    held_in(tmp_path)
    assert files_in(tmp_path) == before


def test_a_database_that_is_deleted_while_the_log_is_open_is_replaced_by_the_placeholder(log, tmp_path):
    append(log, 0, 1)
    (tmp_path / "raft.db").unlink()
    log.close()
    assert b"This is no database" in (tmp_path / "raft.db").read_bytes()


@pytest.mark.needs("owners and modes of files")
@pytest.mark.skipif(os.name == "posix" and os.geteuid() != 0, reason="only root can give files away")
def test_the_files_that_root_makes_belong_to_the_owner_of_the_folder(log, tmp_path):
    os.chown(tmp_path / "log", 1234, 1234)
    append(log, 0, 20)
    assert {path.stat().st_uid for path in tmp_path.glob("log/*") if path.suffix != ".lock"} == {1234}


def test_a_log_without_an_identity_belongs_to_the_first_node_that_writes(tmp_path):
    for node_id in ("n1", "n2"):
        with closing(store.SegmentStore(tmp_path, context(node_id))) as log:
            log.open()
            if node_id == "n2":
                log.write(LogBatch(vote=vote(1)))
                with pytest.raises(IdentityError, match="the identity to save"):
                    log.save_identity(identity("n1"))
    with pytest.raises(IdentityError, match="belongs to node n2"):
        store.SegmentStore(tmp_path, context("n1")).open()


def test_a_newer_format_is_refused(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(manifest, "MANIFEST_FORMAT", 2)
        write_sample(tmp_path, is_closed=True)
    with pytest.raises(IdentityError, match="a newer version wrote it"):
        store_in(tmp_path).open()


def test_a_check_reads_the_active_segment_from_the_disk(log, monkeypatch):
    append(log, 0, 1)
    dropped = calls_of(monkeypatch, store, "drop_cache")
    assert all(log.check())
    assert (0, log._end) in [arguments[1:] for arguments in dropped]


def test_a_check_finds_a_sealed_segment_that_was_cut(log, tmp_path):
    append(log, 0, 30)
    assert all(log.check())
    os.truncate(min(tmp_path.glob("log/*.seg")), 100)
    with pytest.raises(StorageCorrupt, match="was cut"):
        list(log.check())


def test_the_name_of_a_new_segment_is_synced(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(files, "sync_folder", lambda folder: synced.extend(os.listdir(folder)))
    files.SegmentFiles(tmp_path).take(1, 0, 0)
    assert synced == ["00000001.seg"]


def test_a_spare_that_is_too_small_or_gone_is_made_again(tmp_path):
    segments = files.SegmentFiles(tmp_path)
    segments.prepare(1, 0)
    assert segments.take(1, 0, 20_000) == segments.path(1).stat().st_size >= 20_000

    segments._spare_bytes = files.SEGMENT_BYTES_MIN  # of a spare that somebody has deleted
    assert segments.take(2, 0, 0) == segments.path(2).stat().st_size


def test_a_shrink_does_not_take_the_large_spare(log, tmp_path):
    append(log, 0, 100)
    log.write(LogBatch(purge_upto=log_id(1, 99)))
    log._files.prepare(log.manifest.active + 1, files.SEGMENT_BYTES_MAX)
    log.shrink()
    assert sizes(tmp_path) == [files.SEGMENT_BYTES_MIN]


def test_a_read_beside_the_log_says_what_is_there(log):
    with pytest.raises(StorageError, match="entry 0 does not exist: the log is empty"):
        log.read(0, 1, 100)
    append(log, 0, 5)
    log.write(LogBatch(purge_upto=log_id(1, 1)))
    with pytest.raises(StorageError, match="entry 1 is purged: entries 2 to 4 are there"):
        log.read(1, 2, 100)


@pytest.mark.needs("pwrite")
def test_a_failed_log_keeps_its_lock_until_the_spare_is_filled(log, monkeypatch):
    """Otherwise the thread could blank a segment that the next owner writes to."""
    append(log, 0, 1)
    log._files.discard_spare(2)
    locked_at_join = []
    filler = SimpleNamespace(start=lambda: None, join=lambda: locked_at_join.append(is_in_place(log._lock)))
    monkeypatch.setattr(files, "Thread", lambda **_: filler)
    log._files.prepare(2, 0)
    monkeypatch.setattr(os, "pwrite", raising(OSError(errno.EIO, "Input/output error")))
    with pytest.raises(StorageError):
        log.write(LogBatch(vote=vote(2)))
    log.close()
    assert locked_at_join == [True]


@pytest.mark.needs("moving open files")
def test_a_rewrite_takes_the_lock_again_if_its_file_was_deleted(log, tmp_path, monkeypatch):
    append(log, 0, 3)
    log._lock.path.unlink()
    old_lock, closed = log._lock.descriptor, calls_of(monkeypatch, os, "close")
    log.rewrite()
    assert (old_lock,) in closed
    with closing(store_in(tmp_path)) as other, pytest.raises(StorageLocked):
        other.open()
    assert log.read(0, 3, 10**6) == entries(1, 0, 3, PAYLOAD)
