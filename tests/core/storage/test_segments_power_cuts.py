"""The segment log keeps what it acknowledged through power cuts, kills, failed syncs and full disks, in any order.

``RAFTKIT_POWER_CUTS=1500`` runs until so many power cuts have left a part of a record. A failure names its seed.
"""

import errno
import os
import shutil
import stat
from collections import Counter
from contextlib import suppress
from itertools import pairwise, product
from random import Random

import msgspec
import pytest
from segment_logs import Model, abandon, held_by, held_in, make_small, random_batch, store_in

from raftkit_core.errors import StorageCorrupt, StorageError
from raftkit_core.storage.segments import records, store
from raftkit_core.testing.conformance.log_case import identity
from raftkit_core.util import durable_files

SECTOR = 512
CUTS = int(os.environ.get("RAFTKIT_POWER_CUTS", 20))
LIVES = 12
FAULTS = {"power cut": 3, "power cut in a record": 4, "kill": 2, "failed sync": 2, "full disk": 1}
"""The faults that may end a life, with their weights."""


class Ended(BaseException):
    """The process has ended."""


class Disk:
    """Knows what is durable below ``root``, and causes one fault at a chosen system call.

    A power cut keeps any subset of the sectors that were written since their file's last sync, and any subset of the
    names that changed since their folder's. A failed sync writes some sectors and forgets that the others are dirty, as
    Linux does. A kill or a full disk may end a write after any page.
    """

    def __init__(self, root, random, patch, counts):
        self.root, self.random, self.counts = root, random, counts
        self.fault, self.calls_left, self.has_ended, self.survivors = None, 0, False, None
        self.contents, self.dirty, self.names = {}, {}, {}
        self.kept_open = {}  # so that no inode number is used twice
        self.parents = {parent.stat().st_ino for parent in root.parents}
        self.pwrite = os.pwrite
        patch.setattr(os, "pwrite", self.write)
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, self.sync)
        for name in ("replace", "unlink", "truncate"):
            patch.setattr(os, name, self.interruptible(getattr(os, name)))

    def is_due(self, *faults):
        """Count a call. Returns whether it must fail with one of ``faults``, or raises if the process ends in it."""
        if self.has_ended:
            raise Ended
        self.calls_left -= 1
        if self.calls_left > 0 or self.fault not in ("power cut", "kill", *faults):
            return False
        fault, self.fault = self.fault, None
        self.counts[fault] += 1
        if fault in faults:
            return True
        self.has_ended = True
        if fault == "power cut":
            self.survivors = dict(self.surviving(self.root, self.root.stat().st_ino))
        raise Ended

    def interruptible(self, function):
        def call(*arguments, **options):
            self.is_due()
            return function(*arguments, **options)

        return call

    def inode(self, descriptor):
        inode = os.fstat(descriptor).st_ino
        if inode not in self.kept_open:
            self.kept_open[inode] = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)
        return inode

    def cached(self, inode):
        return os.pread(self.kept_open[inode], 1 << 20, 0)

    def write(self, descriptor, data, offset):
        fault = self.fault
        is_cut_short = self.is_due("kill", "full disk")
        if is_cut_short:
            data = data[: self.random.randrange(-offset % 4096, len(data) + 4096, 4096)]
        sectors = range(offset // SECTOR, -(-(offset + len(data)) // SECTOR))
        self.dirty.setdefault(self.inode(descriptor), set()).update(sectors)
        written = self.pwrite(descriptor, data, offset)
        if is_cut_short:
            self.has_ended = fault == "kill"
            raise Ended if self.has_ended else OSError(errno.ENOSPC, "full")
        return written

    def sync(self, descriptor):
        if os.fstat(descriptor).st_ino in self.parents:
            return
        inode = self.inode(descriptor)
        if self.fault == "power cut in a record" and inode in self.contents and len(self.dirty.get(inode, ())) > 1:
            self.fault = "power cut" if self.calls_left <= 1 else self.fault
        fails = self.is_due("failed sync")
        if not stat.S_ISDIR(os.fstat(descriptor).st_mode):
            self.contents[inode] = self.flushed(inode, 0.5 if fails else 1)
            self.dirty.pop(inode, None)
        elif not fails:
            self.names[inode] = self.listed(descriptor)
        if fails:
            raise OSError(errno.EIO, "failed")

    def listed(self, folder):
        names = {}
        for name in os.listdir(folder):
            descriptor = os.open(name, os.O_RDONLY, dir_fd=folder)
            names[name] = self.inode(descriptor)
            os.close(descriptor)
        return names

    def flushed(self, inode, share):
        """The durable content of a file after about ``share`` of its dirty sectors were written."""
        cached, old = self.cached(inode), self.contents.get(inode, b"")
        size = len(cached if self.random.random() < share else old)
        content = bytearray(old.ljust(len(cached), b"\0"))
        dirty = sorted(self.dirty.get(inode, ()))
        chosen = [sector for sector in dirty if self.random.random() < share]
        for sector in chosen:
            part = cached[sector * SECTOR : (sector + 1) * SECTOR]
            content[sector * SECTOR : sector * SECTOR + len(part)] = part
        if old and self.has_ended and 0 < len(chosen) < len(dirty):
            self.counts["torn" if chosen == dirty[: len(chosen)] else "reordered"] += 1
        return bytes(content[:size])

    def surviving(self, path, inode):
        """Yield each path that survives a power cut, with its content, or None for a folder."""
        old, new = self.names.get(inode, {}), self.listed(self.kept_open[inode]) if inode in self.kept_open else {}
        for name in sorted(old | new):
            child = self.random.choice((old, new)).get(name)
            if child is not None and stat.S_ISDIR(os.fstat(self.kept_open[child]).st_mode):
                yield path / name, None
                yield from self.surviving(path / name, child)
            elif child is not None:
                yield path / name, self.flushed(child, self.random.choice((0.1, 0.5, 0.9)))

    def restart(self):
        self.fault, self.has_ended = None, False
        survivors, self.survivors = self.survivors, None
        if survivors is None:
            return
        self.close()
        shutil.rmtree(self.root)
        self.root.mkdir()
        for path, content in survivors.items():
            path.mkdir() if content is None else path.write_bytes(content)
        for path, content in {self.root: None, **survivors}.items():
            descriptor = os.open(path, os.O_RDONLY)
            if content is None:
                self.names[self.inode(descriptor)] = self.listed(descriptor)
            else:
                self.contents[self.inode(descriptor)] = content
            os.close(descriptor)

    def close(self):
        for descriptor in self.kept_open.values():
            os.close(descriptor)
        self.kept_open, self.contents, self.dirty, self.names = {}, {}, {}, {}


def live(disk, random, allowed):
    """Open the log and write until the fault. ``allowed`` is kept up to date with what the next life may find: what was
    acknowledged, and what was being written."""
    log = store_in(disk.root)
    try:
        log.open()
        model = held_by(log)
        assert model in allowed, f"found {model.state}, not one of {[each.state for each in allowed]}"
        for _ in range(random.choice((1, 5, 40))):
            if model.identity is None or random.random() < 0.03:
                new = msgspec.structs.replace(identity(), largest_lease_ms=random.randrange(10**6))
                allowed[:] = model, model._replace(identity=new)
                log.save_identity(new)
            else:
                batch = random_batch(random, model)
                allowed[:] = model, model.after(batch)
                log.write(batch)
            allowed[:] = [model := allowed[1]]
            disk.counts["acknowledged"] += 1
            if random.random() < 0.1:
                log.shrink()
            if random.random() < 0.04:
                log.scrub()
            if random.random() < 0.04:
                log.rewrite()
        assert held_by(log) == model
        log.close()
    except StorageError as error:
        if isinstance(error, StorageCorrupt) or not isinstance(error.__cause__, OSError):
            raise
        disk.fault = None
        log.close()
    finally:
        abandon(log)


def run(folder, cuts):
    counts, seed = Counter(), 0
    while counts["torn"] + counts["reordered"] < cuts:
        seed += 1
        random, allowed, root = Random(seed), [Model()], folder / str(seed)
        root.mkdir()
        with pytest.MonkeyPatch.context() as patch:
            disk = Disk(root, random, patch, counts)
            try:
                for life in range(LIVES + 1):
                    if life < LIVES:
                        disk.fault = random.choices(list(FAULTS), list(FAULTS.values()))[0]
                        disk.calls_left = random.randint(1, random.choice((8, 30, 90)))
                    try:
                        live(disk, random, allowed)
                    except Ended:
                        pass
                    except (AssertionError, StorageError) as error:
                        raise AssertionError(f"seed {seed}, life {life}: {error}") from error
                    disk.restart()
            finally:
                disk.close()
        shutil.rmtree(root)
    return counts


pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="the simulated disk needs /proc"),
]


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    make_small(monkeypatch)


@pytest.mark.timeout(max(CUTS, 180))
@pytest.mark.thorough
def test_nothing_acknowledged_is_lost_and_no_crash_looks_like_damage(tmp_path):
    counts = run(tmp_path, CUTS)
    print(dict(counts))
    assert all(counts[each] for each in ("torn", "reordered", "kill", "failed sync", "full disk")), counts


def rewrite_until_the_fault(disk, random, fault, calls):
    """Fill a log, and rewrite it with ``fault`` at the given call. A log that survives takes one more batch. Returns
    what was acknowledged, and whether the fault has struck."""
    log = store_in(disk.root)
    try:
        log.open()
        log.save_identity(identity())
        model = Model(identity())
        for _ in range(random.choice((0, 3, 20))):
            log.write(batch := random_batch(random, model))
            model = model.after(batch)
        disk.fault = fault
        disk.calls_left = calls
        with suppress(Ended, StorageError):
            log.rewrite()
        has_struck = disk.fault is None
        disk.fault = None
        if not disk.has_ended:
            log.write(batch := random_batch(random, model))
            model = model.after(batch)
    finally:
        abandon(log)
    if disk.survivors is None:
        disk.survivors = dict(disk.surviving(disk.root, disk.root.stat().st_ino))
    return model, has_struck


@pytest.mark.parametrize("fault", ["power cut", "kill", "failed sync", "full disk"])
@pytest.mark.thorough(unless="power cut")
def test_a_fault_at_any_call_of_a_rewrite_and_then_a_power_cut_lose_nothing(tmp_path, fault):
    struck = 0
    for seed, calls in product(range(4), range(1, 20)):
        random, root = Random(seed), tmp_path / f"{seed}-{calls}"
        root.mkdir()
        with pytest.MonkeyPatch.context() as patch:
            disk = Disk(root, Random(f"{seed} {calls}"), patch, Counter())
            try:
                model, has_struck = rewrite_until_the_fault(disk, random, fault, calls)
                disk.restart()
            finally:
                disk.close()
        assert held_in(root) == model, f"seed {seed}, call {calls}"
        assert not has_struck or calls < 19, "a rewrite has more calls than were tried"
        struck += has_struck
    assert struck >= 8


def without_the_repair_at_open(patch):
    go_on = store.SegmentStore._continue_active
    patch.setattr(store.SegmentStore, "_continue_active", lambda self, tail, offset: go_on(self, b"", offset))


def deleting_before_the_purge_is_durable(patch):
    append = store.SegmentStore._append

    def delete_first(self, record, *rest):
        for segment, following in pairwise(self._segments()):
            if record.purged is not None and following.first_index <= record.purged.index:
                self._files.path(segment.number).unlink(missing_ok=True)
        append(self, record, *rest)

    patch.setattr(store.SegmentStore, "_append", delete_first)


BUGS = {
    "a record is not synced": lambda patch: patch.setattr(store, "sync_data", lambda _: None),
    "the manifest is not synced": lambda patch: patch.setattr(durable_files, "sync_file", lambda _: None),
    "the manifest's name is not synced": lambda patch: patch.setattr(durable_files, "sync_folder", lambda _: None),
    "only a blank head ends the log": lambda patch: patch.setattr(
        records.Framing, "is_end", lambda self, segment, offset: not any(segment[offset : offset + 16])
    ),
    "the end of the log is not written again": without_the_repair_at_open,
    "segments are deleted too early": deleting_before_the_purge_is_durable,
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug, tmp_path, monkeypatch):
    BUGS[bug](monkeypatch)
    with pytest.raises(AssertionError, match="seed"):
        run(tmp_path, 300)
