"""A snapshot that cannot be built, sent or received stops no node, is reported, and is tried again."""

import asyncio
import errno

import pytest
from waiting import eventually

from raftkit_core import Config, open_raft
from raftkit_core.admin.health import ClusterStatus, verdict
from raftkit_core.config import LogsSinceLast
from raftkit_core.errors import StorageCorrupt, StorageError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.storage.memory import MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster

OFTEN = Config(snapshot_policy=LogsSinceLast(5), max_in_snapshot_log_to_keep=0, purge_batch_size=1)


class Faults:
    """Adapters that fail in the step ``at``."""

    def __init__(self, at, error=None):
        self.at = at
        self.attempts = 0
        faults = self

        def step(name):
            if faults.at == name:
                faults.attempts += 1
                raise error or StorageError("no files", subject="snapshot") from OSError(errno.EMFILE, "no files")

        class Machine(KvStateMachine):
            def snapshot(self):
                step("call")
                return self._chunks(super().snapshot())

            async def _chunks(self, chunks):
                async for chunk in chunks:
                    yield chunk
                    step("chunk")

        class Snapshots(MemorySnapshotStorage):
            async def sink(self, snapshot_id, *, resume=False):
                step(f"sink of {self.disk.name}")
                return await super().sink(snapshot_id, resume=resume)

            async def source(self):
                step(f"source of {self.disk.name}")
                return await super().source()

            async def free_bytes(self):
                return 20 if faults.at == "space" else None

        self.cluster = memory_cluster(1, config=OFTEN, machine=Machine, snapshots=Snapshots)


async def write(raft, count):
    for number in range(count):
        await raft.kv_put(str(number), b"value")
        await asyncio.sleep(0.1)


async def health(raft):
    status = await raft.status()
    return verdict(ClusterStatus(status, {raft.id: status}, {}))


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("at", "error", "words"),
    [
        ("call", OverflowError("secret"), "OverflowError"),
        ("chunk", OverflowError("secret"), "OverflowError"),
        ("sink of n1", None, "no files"),
        ("space", None, "the disk has no space"),
    ],
)
async def test_a_failed_build_keeps_the_log_and_is_tried_again_after_pauses(at, error, words, caplog):
    faults = Faults(at, error)
    async with faults.cluster as cluster:
        raft = cluster.raft("n1")
        await write(raft, 100)
        status = await raft.status()
        assert (status.snapshot, status.purged, status.snapshot_failures) == (None, None, 4)
        state, sentence = await health(raft)
        assert state == "degraded"
        assert f"n1 cannot build a snapshot: {words}" in sentence
        assert "secret" not in sentence
        assert caplog.text.count("cannot be built") == 1

        faults.at = None
        await raft.wait(10).metrics(lambda metrics: metrics.purged == metrics.last_log_id)
        assert (await health(raft))[0] == "healthy"


@pytest.mark.virtual_time
async def test_a_requested_snapshot_does_not_wait_for_the_pause():
    faults = Faults("call")
    async with faults.cluster as cluster:
        raft = cluster.raft("n1")
        await write(raft, 100)
        faults.at = None
        raft.trigger().snapshot()
        await raft.wait(0.1).metrics(lambda metrics: metrics.snapshot is not None)


@pytest.mark.virtual_time
async def test_a_machine_that_finds_its_data_damaged_stops_the_node():
    async with Faults("call", StorageCorrupt("a bad page")).cluster as cluster:
        cluster.raft("n1").trigger().snapshot()
        assert isinstance(await asyncio.wait_for(cluster.raft("n1").stopped(), 5), StorageCorrupt)


@pytest.mark.virtual_time
@pytest.mark.parametrize("at", ["source of n1", "sink of n2"])
async def test_a_transfer_without_files_goes_on_when_there_are_some(at):
    faults = Faults(None)
    async with faults.cluster as cluster:
        leader = cluster.raft("n1")
        await write(leader, 10)
        learner = await cluster.start("n2")
        faults.at = at
        adding = asyncio.create_task(leader.add_learner("n2", cluster.address("n2")))
        await eventually(lambda: faults.attempts > 3)
        assert (await learner.status()).refused_snapshot == ("no files" if at == "sink of n2" else None)
        faults.at = None
        await adding
        assert (await learner.kv_get("0")).value == b"value"
        assert (await learner.status()).refused_snapshot is None


@pytest.mark.slow
@pytest.mark.parametrize("machine", ["kv", "sqlite-kv"])
async def test_a_node_outlasts_the_loss_of_its_folder_for_snapshots(machine, tmp_path):
    async def has_failed(count):
        return (await raft.status()).snapshot_failures >= count

    async with open_raft("n1", network="memory:lost", state_machine=machine, data_dir=tmp_path) as raft:
        await raft.initialize(["n1"])
        await raft.kv_put("key", b"")
        (tmp_path / "snapshots").rmdir()
        (tmp_path / "snapshots").touch()
        for count in range(1, 4):
            raft.trigger().snapshot()
            await eventually(lambda count=count: has_failed(count))
        (tmp_path / "snapshots").unlink()
        raft.trigger().snapshot()
        await raft.wait(30).metrics(lambda metrics: metrics.snapshot is not None)
