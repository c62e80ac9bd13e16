"""What a start and a verification read of a segment log, and how large a node lets a log grow."""

import os
from contextlib import closing
from random import Random

import pytest
from segment_logs import store_in

from raftkit_core import Config, Node, open_raft
from raftkit_core.config import LogBytesSinceLast
from raftkit_core.offline.verify import verify_store
from raftkit_core.runtime.recovery import load_log_ids
from raftkit_core.services.health import space
from raftkit_core.storage.file_snapshots import FileSnapshotStorage
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.storage.segments.records import Framing
from raftkit_core.testing.conformance.log_case import context, entry, identity, opened, vote
from raftkit_core.types.entry import BLANK

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _without_syncs(monkeypatch):
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda descriptor: None, raising=False)


@pytest.fixture
def records_read(monkeypatch):
    offsets, read = [], Framing.read

    def counted(self, file, offset):
        offsets.append(offset)
        return read(self, file, offset)

    monkeypatch.setattr(Framing, "read", counted)
    return offsets


def write_singly(folder, terms, padding=b""):
    written = [entry(term, index, b"<%d>" % index + padding, kind=BLANK) for index, term in enumerate(terms)]
    with closing(store_in(folder)) as log:
        log.open()
        log.save_identity(identity())
        for each in written:
            log.write(LogBatch(vote(each.log_id.term), entries=[each]))
    return [each.log_id for each in written]


@pytest.mark.parametrize(("length", "terms", "padding"), [(1, 1, 0), (2, 99, 0), (2000, 100, 0), (60, 9, 40_000)])
async def test_a_start_finds_all_terms_in_a_few_passes_at_most(length, terms, padding, tmp_path, records_read):
    log_ids = write_singly(tmp_path, sorted(Random(1).choices(range(1, terms + 1), k=length)), bytes(padding))
    async with opened(lambda: SegmentLogStorage(tmp_path / "log")) as storage:
        records_read.clear()
        found = await load_log_ids(storage, await storage.read_state())
    assert [found.get(index) for index in range(length)] == log_ids
    assert len(records_read) <= 3 * length


async def test_verify_names_one_damage_once_and_does_not_read_the_log_again_for_each_entry(tmp_path, records_read):
    write_singly(tmp_path, [1] * 2000)
    path = tmp_path / "log/00000001.seg"
    path.write_bytes(path.read_bytes().replace(b"<200>", b"<000>"))
    report = await verify_store(SegmentLogStorage(tmp_path / "log"), FileSnapshotStorage(tmp_path), context())
    assert [each.where for each in report.findings] == [f"entries 200 to {200 + 2000 - report.entries - 1}"]
    assert report.entries > 1000
    assert len(records_read) < 20_000


@pytest.mark.parametrize("storage", ["segments:log", "sqlite:raft.db?durability=relaxed"])
@pytest.mark.thorough(unless="segments:log")
async def test_the_snapshot_policy_counts_what_small_writes_take_on_the_disk(storage, tmp_path, monkeypatch):
    for name in ("MEASURE_PAUSE_SECONDS", "MEASURE_PAUSE_SECONDS_MIN"):
        monkeypatch.setattr(space, name, 0.002)
    name, planned = "a-long-host-name-" * 3 + "0", 100_000
    options = {"network": "memory:plan", "initial_cluster": {name: Node(f"memory:plan/{name}")}}
    config = Config(snapshot_policy=LogBytesSinceLast(planned))
    async with open_raft(name, storage=storage, data_dir=tmp_path, config=config, **options) as raft:
        await raft.wait(30).any_leader()
        while raft.metrics().value.snapshot is None:
            await raft.kv_put("key", b"1")
        share = raft.metrics().value.snapshot.index / raft.metrics().value.last_applied.index
    used = sum(len(path.read_bytes().rstrip(b"\0")) for path in [*tmp_path.glob("log/*.seg"), tmp_path / "raft.db"])
    assert 0.6 * planned < used * share < 1.4 * planned
