"""A running node finds damage in its files, and rebuilds them from its memory."""

import asyncio
import os

import pytest
from in_folders import damage_events, flip, flip_text, in_folders, value_of
from live_folders import delete_folder
from waiting import eventually

from raftkit_core.admin.health import next_step, verdict
from raftkit_core.clock import SystemClock
from raftkit_core.errors import StorageCorrupt, StorageFull
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.damage import file_watch
from raftkit_core.storage import file_snapshots
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import NORMAL, Entry
from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import LeaderId

pytestmark = pytest.mark.slow


def segments(folder):
    """The segments that have records, oldest first."""
    return [path for path in sorted(folder.glob("log/*.seg")) if any(path.read_bytes()[:16])]


async def repaired(raft):
    await eventually(
        lambda: any("has repaired" in each for each in damage_events(raft)) and not NodeAccess(raft).vitals().damaged
    )


HARMS = {
    "bit in the snapshot": lambda folder: flip(folder / "snapshots/current.snapshot"),
    "cut snapshot": lambda folder: os.truncate(folder / "snapshots/current.snapshot", 100),
    "deleted snapshot": lambda folder: (folder / "snapshots/current.snapshot").unlink(),
    "deleted snapshot folder": lambda folder: delete_folder(folder / "snapshots"),
    "bit in the manifest": lambda folder: flip(folder / "log/manifest"),
    "deleted manifest": lambda folder: (folder / "log/manifest").unlink(),
    "bit in an old entry": lambda folder: flip_text(folder / "log", b"<value 3>"),
    "bit in the last entry": lambda folder: flip_text(folder / "log", b"<value 1199>"),
    "bit in a segment's first record": lambda folder: flip(segments(folder)[1], 20),
    "bit in the unused part": lambda folder: flip(segments(folder)[-1], segments(folder)[-1].stat().st_size - 1),
    "cut old segment": lambda folder: os.truncate(segments(folder)[0], 30_000),
    "deleted old segment": lambda folder: segments(folder)[0].unlink(),
    "cut active segment": lambda folder: os.truncate(segments(folder)[-1], 1000),
    "deleted active segment": lambda folder: segments(folder)[-1].unlink(),
    "emptied log folder": lambda folder: [path.unlink(missing_ok=True) for path in (folder / "log").iterdir()],
}


@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.thorough(keep_one_in=3)
async def test_the_only_node_repairs_its_files_and_starts_again(tmp_path, checks_often, harm):
    async with in_folders(tmp_path, 1) as cluster:
        await cluster.write(600)
        raft = cluster.rafts["n1"]
        await cluster.snapshot(raft)
        await cluster.write(600)

        HARMS[harm](cluster.folder("n1"))
        await repaired(raft)
        assert "has found damage" in damage_events(raft)[0]
        assert raft.counters().repairs >= 1
        await cluster.write(1)
        await cluster.stop("n1")
        raft = await cluster.start("n1")
        await cluster.has_all_keys("n1")
        await eventually(lambda: raft._services.status._repair.checked_at_ms)
        assert damage_events(raft) == []


async def test_a_cut_snapshot_is_repaired_on_a_storage_that_checks_nothing(tmp_path, checks_often, monkeypatch):
    async def read_to_the_end(self, offset=0, chunk_bytes=0):
        yield path.read_bytes()[offset : cuts.pop() if cuts else None]

    cuts = []  # a cut in the file itself would already fail when it is opened
    monkeypatch.delattr(file_snapshots.FileSnapshotStorage, "check_files")
    monkeypatch.setattr(file_snapshots._FileSource, "open", read_to_the_end)
    async with in_folders(tmp_path, 1) as cluster:
        path, raft = cluster.folder("n1") / "snapshots/current.snapshot", cluster.rafts["n1"]
        await cluster.write(50)
        await cluster.snapshot(raft)
        cuts.append(-1)
        await repaired(raft)
        assert "cut off" in damage_events(raft)[0]


@pytest.mark.thorough
async def test_intact_files_pass_while_the_log_grows_and_is_purged(tmp_path, checks_often):
    async with in_folders(tmp_path, max_in_snapshot_log_to_keep=0) as cluster:
        for _ in range(8):
            await cluster.write(300)
            for raft in cluster.rafts.values():
                raft.trigger().snapshot()
        for raft in cluster.rafts.values():
            await eventually(lambda raft=raft: raft._services.status._repair.checked_at_ms)
            status = await raft.status()
            assert status.files_checked_at_ms is not None
            assert (status.failing_methods, damage_events(raft)) == ([], [])


async def test_a_repair_purges_no_further_than_it_must_and_says_how_far(tmp_path, checks_often):
    async with in_folders(tmp_path, 1, history_bytes=2**30) as cluster:
        await cluster.write(2000)
        raft = cluster.rafts["n1"]
        flip_text(cluster.folder("n1") / "log", b"<value 3>")
        await repaired(raft)
        purged = raft.metrics().value.purged.index
        assert 3 < purged < 1000
        assert f"up to entry {purged}, so point-in-time recovery cannot go back" in damage_events(raft)[-1]


@pytest.mark.parametrize("state_machine", ["kv", "sqlite-kv"])
@pytest.mark.parametrize("part", ["snapshot", "log"])
@pytest.mark.thorough(unless="^log-kv$")
async def test_a_leader_that_cannot_read_what_a_follower_needs_sends_a_new_snapshot(tmp_path, part, state_machine):
    async with in_folders(tmp_path, state_machine=state_machine) as cluster:
        await cluster.write(1)
        lagging = (await cluster.follower()).id
        await cluster.stop(lagging)
        await cluster.write(600)
        others = list(cluster.rafts)
        await cluster.stop(*others)  # the leader must not have the entries in memory
        for node_id in others:
            await cluster.start(node_id)
        await cluster.write(1)
        leader = await cluster.leader()
        if part == "snapshot":
            await cluster.snapshot(leader)
            leader.trigger().purge_log(10**6)
            await eventually(lambda: leader.metrics().value.purged)
            flip(cluster.folder(leader.id) / "snapshots/current.snapshot")
        else:
            flip_text(cluster.folder(leader.id) / "log", b"<value 300>")

        await cluster.start(lagging)
        await cluster.has_all_keys(lagging)
        await repaired(leader)
        assert leader.is_leader


async def test_a_backup_gets_a_new_snapshot_instead_of_a_damaged_one(tmp_path):
    async with in_folders(tmp_path, 1) as cluster:
        await cluster.write(50)
        raft = cluster.rafts["n1"]
        await cluster.snapshot(raft)
        path = cluster.folder("n1") / "snapshots/current.snapshot"
        flip(path)
        damaged = path.read_bytes()
        source = await raft.get_snapshot()
        assert b"".join([chunk async for chunk in source.open(0)]) == path.read_bytes() != damaged
        await source.close()


async def test_a_storage_that_cannot_check_its_files_keeps_a_flaw(tmp_path, checks_often):
    async with in_folders(tmp_path, storage="sqlite:raft.db") as cluster:
        await cluster.write(50)
        raft = await cluster.follower()
        storage = raft._adapters.storage
        read = storage.read

        async def read_damaged(start, stop, max_bytes):
            if start <= 10:
                raise StorageCorrupt("entry 10 has another checksum", subject="log", verb="read")
            return await read(start, stop, max_bytes)

        storage.read = read_damaged
        await eventually(lambda: any("cannot tell whether" in each for each in damage_events(raft)))
        assert raft.metrics().value.purged.index >= 10
        assert raft.counters().repairs == 0
        status = await cluster.status()
        assert verdict(status) == (
            "degraded",
            f"3 of 3 voters answer, tolerates 0 more failures; {raft.id} has damage in its log, so it may not start"
            " again",
        )
        assert "raftkit node rejoin" in next_step(status)


async def test_a_repair_that_fails_is_a_flaw_until_it_succeeds(tmp_path, checks_often, monkeypatch):
    async def fail(self):
        raise StorageFull("the disk is full")

    async with in_folders(tmp_path, 1) as cluster:
        await cluster.write(5)
        raft = cluster.rafts["n1"]
        with monkeypatch.context() as patched:
            patched.setattr(SegmentLogStorage, "rewrite_files", fail)
            flip(cluster.folder("n1") / "log/manifest")
            await eventually(lambda: "n1 cannot repair its log yet: the disk is full" in damage_events(raft))
            assert NodeAccess(raft).vitals().damaged == ("log",)
            await cluster.write(1)
        await repaired(raft)


async def test_a_check_that_fails_for_another_reason_is_only_a_warning(tmp_path, checks_often, monkeypatch):
    async def fail(self, pause):
        raise RuntimeError("a bug")

    monkeypatch.setattr(SegmentLogStorage, "check_files", fail)
    async with in_folders(tmp_path, 1) as cluster:
        await cluster.write(5)
        raft = cluster.rafts["n1"]

        async def failing():
            return (await raft.status()).failing_methods

        sentence = "SegmentLogStorage.check_files raises RuntimeError, so the log is not checked for damage"
        assert await eventually(failing) == [sentence]
        assert (await raft.status()).files_checked_at_ms is None
        assert damage_events(raft) == []


async def test_a_deleted_active_segment_is_noticed_without_the_daily_check(tmp_path):
    async with in_folders(tmp_path, 1) as cluster:
        await cluster.write(5)
        await asyncio.sleep(2 * file_watch.LOOK_SECONDS)
        segments(cluster.folder("n1"))[-1].unlink()
        await repaired(cluster.rafts["n1"])
        await cluster.stop("n1")
        await cluster.start("n1")
        await cluster.has_all_keys("n1")


@pytest.mark.parametrize(("number", "starts"), [(0, True), (1000, False)])
async def test_a_start_skips_only_damaged_entries_that_its_snapshot_covers(tmp_path, number, starts):
    async with in_folders(tmp_path, 1, max_in_snapshot_log_to_keep=10_000) as cluster:
        await cluster.write(900)
        await cluster.snapshot(cluster.rafts["n1"])
        await cluster.write(2000)
        await cluster.stop("n1")
        folder = cluster.folder("n1")
        if number:
            flip_text(folder / "log", f"<value {number}>".encode())
        else:
            flip(segments(folder)[0], 20)
        before = segments(folder)
        if starts:
            raft = await cluster.start("n1")
            await cluster.has_all_keys("n1")
            assert "has skipped damaged entries" in damage_events(raft)[0]
            await repaired(raft)
        else:
            with pytest.raises(StorageCorrupt) as raised:
                await cluster.start("n1")
            assert raised.value.is_damage
            assert segments(folder) == before


async def test_a_truncation_does_not_read_the_damaged_entry_before_it(tmp_path):
    storage = SegmentLogStorage(tmp_path)
    await storage.open(AdapterContext("n1", clock=SystemClock()))
    leaders = [LeaderId(1, "n1")] * 3 + [LeaderId(2, "n2")] * 3
    entries = [Entry(LogId(leader, index), 0, NORMAL, value_of(index)) for index, leader in enumerate(leaders)]
    await storage.write(LogBatch(entries=entries))
    flip_text(tmp_path, b"<value 0>")
    for since in (5, 3, 1):
        await storage.write(LogBatch(truncate_since=since))
        assert (await storage.read_state()).last_log_id == entries[since - 1].log_id
    await storage.close()


@pytest.mark.thorough
async def test_without_space_for_a_snapshot_the_intact_one_serves_a_follower(tmp_path):
    async with in_folders(tmp_path, max_in_snapshot_log_to_keep=10_000) as cluster:
        await cluster.write(1)
        lagging = (await cluster.follower()).id
        await cluster.stop(lagging)
        await cluster.write(1500)
        others = list(cluster.rafts)
        for node_id in others:
            await cluster.snapshot(cluster.rafts[node_id])
        await cluster.stop(*others)
        for node_id in others:
            await cluster.start(node_id)
        await cluster.write(1)
        leader = await cluster.leader()
        leader._core.worker.limit_snapshots(lambda: False)
        flip_text(cluster.folder(leader.id) / "log", b"<value 300>")

        await cluster.start(lagging)
        await cluster.has_all_keys(lagging)
        await repaired(leader)


async def test_the_same_error_does_not_shorten_the_backoff(tmp_path, monkeypatch):
    attempts = []

    async def fail(self):
        attempts.append(self)
        raise StorageFull("the disk is full")

    monkeypatch.setattr(SegmentLogStorage, "rewrite_files", fail)
    async with in_folders(tmp_path, 1) as cluster:
        await cluster.write(5)
        for _ in range(100):
            cluster.rafts["n1"]._core.file_faults.repairs_entries(0, StorageCorrupt("a wrong checksum"))
            await asyncio.sleep(0.02)
        assert 2 <= len(attempts) <= 12
