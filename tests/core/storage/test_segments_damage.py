"""Damage to a segment log is reported, or changes nothing that can be read. It never shortens the log in silence.

By default one bit of every 37th byte is flipped; ``RAFTKIT_EVERY_BIT=1`` flips every bit.
"""

import errno
import json
import os
import shutil
from collections import Counter

import pytest
from segment_logs import files_in, held_in, make_small, put_back, store_in, write_sample

from raftkit_core.errors import StorageCorrupt, StorageError
from raftkit_core.storage.segments import manifest, records, store

EVERY_BIT = bool(os.environ.get("RAFTKIT_EVERY_BIT"))
SECTOR = 512
both_ends = pytest.mark.parametrize("is_closed", [True, False], ids=["closed", "crashed"])


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    make_small(monkeypatch)


def judge(folder, is_closed, damages):
    """Try each damage on a new copy of the sample. ``damages`` yields a path, its new content and a description."""
    model, outcomes = write_sample(folder, is_closed=is_closed), Counter()
    (folder / "log/manifest.lock").write_bytes(b"")  # a power cut may take the note of the synced end
    sound = files_in(folder)
    stored = {path: content for path, content in sound.items() if path.suffix == ".seg" or path.name == "manifest"}
    for path, content, where in damages(stored):
        put_back(folder, sound | {path: content})
        try:
            assert held_in(folder) == model, f"silent loss: {path.name}, {where}"
            outcomes["harmless"] += 1
        except StorageCorrupt:
            outcomes["reported"] += 1
    print(dict(outcomes))
    assert outcomes["reported"]


def flipped_bits(stored):
    for path, content in stored.items():
        for bit in range(0, 8 * min(len(content.rstrip(b"\0")) + 64, len(content)), 1 if EVERY_BIT else 37 * 8 + 1):
            changed = bytearray(content)
            changed[bit // 8] ^= 1 << bit % 8
            yield path, bytes(changed), f"bit {bit}"


def blanked_sectors(stored):
    """Every sector but those of the last record, which after a crash cannot be told from sectors never written."""
    for path, content in stored.items():
        stop = len(content)
        if path == max(each for each in stored if each.suffix == ".seg"):
            stop = content.rindex(content[:4]) - SECTOR
        for start in range(0, stop, SECTOR):
            yield path, content[:start] + bytes(SECTOR) + content[start + SECTOR :], f"sector at {start}"


def shortened_files(stored):
    for path, content in stored.items():
        for size in {0, *range(SECTOR, len(content), 3 * SECTOR), content.rindex(content[:4]), len(content) - 1}:
            yield path, content[:size], f"cut to {size}"


def exchanged_files(stored):
    for path in stored:
        for other in stored.keys() - {path}:
            yield path, stored[other], f"replaced by {other.name}"


@pytest.mark.slow
@both_ends
@pytest.mark.timeout(900)
@pytest.mark.parametrize("damages", [flipped_bits, blanked_sectors, shortened_files, exchanged_files])
@pytest.mark.thorough(keep_one_in=2)
def test_damage_is_never_silent(damages, is_closed, tmp_path):
    judge(tmp_path, is_closed, damages)


def test_after_a_close_even_a_blank_last_record_is_damage(tmp_path):
    def blank_ends(stored):
        path = max(each for each in stored if each.suffix == ".seg")
        for start in range(0, len(stored[path]), SECTOR):
            yield path, stored[path][:start].ljust(len(stored[path]), b"\0"), f"blank from {start}"

    judge(tmp_path, True, blank_ends)


@both_ends
@pytest.mark.parametrize("lost", ["00000001.seg", "00000002.seg", "00000003.seg", "*.seg", "manifest", "*", ""])
def test_a_lost_file_or_folder_is_noticed_at_every_open(lost, is_closed, tmp_path):
    write_sample(tmp_path, is_closed=is_closed)
    if lost:
        for path in (tmp_path / "log").glob(lost):
            path.unlink()
    else:
        shutil.rmtree(tmp_path / "log")
    for _ in range(2):
        with pytest.raises(StorageCorrupt, match="is missing"):
            store_in(tmp_path).open()


def test_an_older_manifest_does_not_hide_newer_segments(tmp_path, monkeypatch):
    saved = []
    write = manifest.write_durably
    monkeypatch.setattr(manifest, "write_durably", lambda path, content: (saved.append(content), write(path, content)))
    write_sample(tmp_path, is_closed=False)
    for older in saved[:-1]:
        (tmp_path / "log" / "manifest").write_bytes(older)
        with pytest.raises(StorageCorrupt):
            store_in(tmp_path).open()


BUGS = {
    "every bad record is torn": (records.Framing, "is_end", lambda *_: True, flipped_bits),
    "sectors are not marked": (records, "_WRITTEN", b"\0", flipped_bits),
    "records have no checksum": (records, "crc32", lambda data: 7, flipped_bits),
    "nothing is sought behind a bad record": (records.Framing, "has_record_after", lambda *_: False, blanked_sectors),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug, tmp_path, monkeypatch):
    *planted, damages = BUGS[bug]
    monkeypatch.setattr(*planted)
    with pytest.raises(AssertionError, match="silent loss"):
        judge(tmp_path, False, lambda stored: reversed(list(damages(stored))))


def test_a_torn_record_is_blanked_again_after_the_sync_of_its_blanking_has_failed(tmp_path, monkeypatch):
    """Otherwise its remains stay on the disk, and make the next torn record look damaged."""

    def fail(descriptor):
        raise OSError(errno.EIO, "failed")

    write_sample(tmp_path, is_closed=False)
    path = max(each for each in (tmp_path / "log").glob("*.seg") if any(each.read_bytes()))
    path.write_bytes(path.read_bytes()[:-1] + b"\xff")
    with monkeypatch.context() as patched:
        patched.setattr(store, "sync_data", fail)
        with pytest.raises(StorageError, match="failed"):
            store_in(tmp_path).open()
    log = store_in(tmp_path)
    log.open()
    log.close()
    assert "an incomplete record" in log.dropped


@pytest.mark.parametrize("change", [{"synced": 10**6}, {"synced": "x"}, {"synced": None, "crc": None}])
def test_a_damaged_note_refuses_no_store(tmp_path, change):
    model = write_sample(tmp_path, is_closed=False)
    lock = tmp_path / "log/manifest.lock"
    notes = json.loads(lock.read_bytes())
    assert notes["synced"] > 0
    lock.write_text(json.dumps(notes | change))
    assert held_in(tmp_path) == model


def test_a_manifest_that_is_cut_or_zeroed_is_not_taken_for_a_newer_format(tmp_path):
    path = tmp_path / "manifest"
    manifest.write_manifest(path, manifest.Manifest("n1", "default", b"salt"))
    whole = path.read_bytes()
    for content in [whole[:size] for size in range(len(whole))] + [whole[:16] + bytes(8)]:
        path.write_bytes(content)
        with pytest.raises(records.Damage):
            manifest.read_manifest(path)
