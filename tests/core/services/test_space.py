"""The leader refuses writes before a majority runs out of disk, or the state exceeds its quota."""

import asyncio
from pathlib import Path

import pytest
from class_forms import both_forms

from raftkit_core import Config, Replicated, SnapshotPolicy, command
from raftkit_core.admin.health import ClusterStatus, verdict
from raftkit_core.errors import NoSpace
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.services.health import space as space_monitor
from raftkit_core.storage.memory import MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import CompareAndSet, Delete, Get, Put, Transaction
from raftkit_core.types.session import SessionSerial

pytestmark = pytest.mark.virtual_time

MIB = 1024 * 1024


class Disks:
    """A disk for each node that holds its log and snapshot; ``others`` is what other programs have put there."""

    def __init__(self):
        self.total = 1024 * MIB
        self.others = {}
        self.unknown = set()
        self.most_used = 0
        self._disks = {}

    def snapshots(self, disk):
        self._disks[disk.name] = disk
        storage = MemorySnapshotStorage(disk)
        storage.local_folder = lambda: Path(disk.name)
        return storage

    def used(self, name):
        disk = self._disks[name]
        return disk.log_bytes + (len(disk.snapshot[1]) if disk.snapshot else 0) + self.others.get(name, 0)

    def measure(self, folders):
        name = folders[0].name
        self.most_used = max(self.most_used, self.used(name))
        return None if name in self.unknown else (self.total - self.used(name), self.total)

    async def fill(self, *names):
        self.others = dict.fromkeys(names, self.total - 30 * MIB)
        await asyncio.sleep(7)


@pytest.fixture
def disks(monkeypatch):
    made = Disks()
    monkeypatch.setattr(space_monitor, "fullest_disk", made.measure)
    return made


async def state_of(cluster):
    answers = {node_id: await raft.status() for node_id, raft in cluster.rafts.items()}
    return verdict(ClusterStatus(answers["n1"], answers, {}))


@pytest.mark.slow
async def test_full_disks_refuse_only_writes_that_need_space_until_space_is_freed(disks):
    async with memory_cluster(3, snapshots=disks.snapshots) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        await leader.write_many([Put(key, b"v") for key in "abc"])
        await disks.fill("n1", "n2", "n3")

        end = leader.metrics().value.last_log_id
        for refused in (Put("k", b"v"), CompareAndSet("a", b"v", b"w"), Transaction([Delete("a"), Put("k", b"v")])):
            with pytest.raises(NoSpace, match="has 30 MiB of free disk") as error:
                await follower.write(refused)
            assert error.value.outcome == "not_applied"
        assert leader.metrics().value.last_log_id == end
        assert (await state_of(cluster))[0] == "degraded"
        assert "writes are refused" in (await state_of(cluster))[1]

        assert (await follower.read(Get("a"))).value == b"v"
        await follower.write(Transaction([Delete("a")]))
        mixed = await leader.write_many([Put("k", b"v"), Delete("b")])
        assert [isinstance(each, NoSpace) for each in mixed] == [True, False]
        async with follower.lock("report"):
            await cluster.start("n4")
            await leader.add_learner("n4", cluster.address("n4"))

        await disks.fill()
        await follower.write(Put("k", b"v"))
        assert (await state_of(cluster))[0] == "healthy"
        told = [event.message for event in leader.events() if event.kind == "space"]
        assert [message.split()[1] for message in told] == ["runs", "refuses", "has", "accepts"]


async def test_a_full_minority_refuses_nothing_until_it_is_needed_for_the_quorum(disks):
    async with memory_cluster(3, snapshots=disks.snapshots) as cluster:
        leader = await cluster.leader()
        full, other = (node_id for node_id in cluster.rafts if node_id != leader.id)
        await disks.fill(full)
        await leader.write(Put("k", b"v"))
        assert f"{full} has 30 MiB of free disk" in (await state_of(cluster))[1]
        await cluster.kill(other)
        await asyncio.sleep(7)
        with pytest.raises(NoSpace, match=full):
            await leader.write(Put("k", b"v"))


@pytest.mark.slow
async def test_a_new_leader_refuses_writes_at_once_if_the_disks_are_full(disks):
    async with memory_cluster(3, snapshots=disks.snapshots) as cluster:
        await disks.fill("n1", "n2", "n3")
        successor = cluster.raft(await (await cluster.leader()).transfer_leader())
        with pytest.raises(NoSpace):
            await successor.write(Put("k", b"v"))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["unknown", "switched off"])
async def test_nothing_is_refused_if_the_space_is_unknown_or_there_is_no_reserve(disks, how):
    config = Config(disk_reserve_bytes=0) if how == "switched off" else Config()
    async with memory_cluster(3, snapshots=disks.snapshots, config=config) as cluster:
        disks.unknown = {"n1", "n2", "n3"} if how == "unknown" else set()
        await disks.fill("n1", "n2", "n3")
        await (await cluster.leader()).write(Put("k", b"v"))


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_burst_between_two_measurements_does_not_overrun_the_disk_and_deletes_free_it(disks):
    disks.total = 24 * MIB
    async with memory_cluster(3, snapshots=disks.snapshots) as cluster:
        leader, value = await cluster.leader(), bytes(100_000)
        stored = []
        for burst in range(10):
            keys = [f"{burst}/{number}" for number in range(100)]
            results = await leader.write_many([Put(key, value) for key in keys])
            stored += [key for key, result in zip(keys, results, strict=True) if not isinstance(result, NoSpace)]
            await asyncio.sleep(2)
        assert 7 * MIB < len(stored) * len(value) < 9 * MIB  # half of the disk without its reserve
        assert disks.most_used < 18 * MIB
        with pytest.raises(NoSpace):
            await leader.write(Put("more", 10 * value))

        await leader.write_many([Delete(key) for key in stored])
        await asyncio.sleep(10)
        await leader.write(Put("more", 10 * value))


async def test_a_half_written_snapshot_does_not_count_against_itself(disks):
    async with memory_cluster(1, snapshots=disks.snapshots) as cluster:
        raft = await cluster.leader()
        await raft.kv_put("k", bytes(500_000))
        raft.trigger().snapshot()
        await asyncio.sleep(7)
        free_bytes = (await raft.status()).space.free_bytes
        for written_bytes, lost_bytes in (400_000, 0), (900_000, 900_000 - len(cluster.disk("n1").snapshot[1])):
            disks.others["n1"] = raft._core.worker.builder.written_bytes = written_bytes
            await asyncio.sleep(7)
            assert (await raft.status()).space.free_bytes == free_bytes - lost_bytes


async def test_a_snapshot_that_does_not_fit_is_not_begun(disks):
    async with memory_cluster(1, snapshots=disks.snapshots) as cluster:
        leader = await cluster.leader()
        await leader.write(Put("k", bytes(500_000)))
        disks.others = {"n1": disks.total - 600_000}
        await asyncio.sleep(7)
        assert leader.metrics().value.snapshot is None
        await disks.fill("n1")
        assert leader.metrics().value.snapshot is not None


async def test_a_retry_of_an_applied_write_gets_its_result_on_a_full_disk(disks):
    async with memory_cluster(1, snapshots=disks.snapshots) as cluster:
        leader = await cluster.leader()
        async with leader.open_session() as session:
            first = await leader.write(Put("k", b"v"), session=SessionSerial(session.ref, 1))
            await disks.fill("n1")
            assert (await leader.write(Put("k", b"v"), session=SessionSerial(session.ref, 1))).data == first.data
            with pytest.raises(NoSpace):
                await leader.write(Put("k", b"v"), session=SessionSerial(session.ref, 2))


class Documents(Replicated, run_on="all"):
    texts: dict[str, str]

    @command
    def store(self, name: str, text: str) -> None:
        self.texts[name] = text

    @command(frees_space=True)
    def remove(self, name: str) -> None:
        del self.texts[name]


@pytest.mark.slow
@both_forms(Documents)
async def test_a_replicated_class_marks_the_commands_allowed_on_a_full_disk(disks, kind):
    async with memory_cluster(1, snapshots=disks.snapshots, machine=kind) as cluster:
        documents = kind(await cluster.leader())
        await documents.store("a", "text")
        await disks.fill("n1")
        with pytest.raises(NoSpace):
            await documents.store("b", "text")
        await documents.remove("a")


@pytest.mark.slow
@pytest.mark.thorough
async def test_the_quota_is_never_exceeded_and_overwriting_does_not_use_it_up():
    async with memory_cluster(3, config=Config(max_state_bytes=100_000)) as cluster:
        leader, value = await cluster.leader(), bytes(1000)
        for _ in range(300):
            await leader.write(Put("one", value))
            await asyncio.sleep(0.01)
        for burst in range(3):
            await leader.write_many([Put(f"{burst}/{number}", value) for number in range(200)])
            await asyncio.sleep(2)
        assert 98_000 < (await leader.status()).space.state_bytes <= 100_000
        with pytest.raises(NoSpace, match="of its quota of 98 KiB"):
            await leader.write(Put("more", 2 * value))
        await leader.write_many([Delete(f"0/{number}") for number in range(50)])
        await asyncio.sleep(2)
        await leader.write(Put("more", 2 * value))


async def test_kv_knows_the_size_of_its_snapshot():
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        await leader.write_many([Put("é", b"12"), Put("b", b""), Put("c", b"3"), Delete("b"), Delete("none")])
        await leader.write_many([Put("é", b"12345"), Put("c", b"")])
        await leader.write(Transaction([Delete("c"), Put("d", b"45"), CompareAndSet("é", b"12345", b"1")]))
        chunks = [chunk async for chunk in leader.machine.snapshot()]
        assert await leader.machine.measure_state_bytes() == sum(map(len, chunks)) == 2 * 16 + 32 + 3 + 3
        leader.trigger().snapshot()
        await asyncio.sleep(1)
        assert await (await cluster.restart("n1")).machine.measure_state_bytes() == sum(map(len, chunks))


class DurableKv(KvStateMachine):
    durable = True

    def apply(self, batch):
        results = super().apply(batch)
        batch.seal(results)
        return results


@pytest.mark.slow
@pytest.mark.parametrize("machine", [KvStateMachine, DurableKv])
async def test_the_kept_log_is_bounded_in_bytes(machine):
    config = Config(snapshot_policy=SnapshotPolicy.LogBytesSinceLast(MIB), max_in_snapshot_log_bytes_to_keep=MIB // 2)
    async with memory_cluster(1, config=config, machine=machine) as cluster:
        leader, sizes = await cluster.leader(), []
        for _ in range(200):
            await leader.write(Put("document", bytes(50_000)))
            await asyncio.sleep(0.1)
            sizes.append(sum(len(entry.payload) for entry in cluster.log("n1")))
        assert MIB // 4 < min(sizes[50:]) < max(sizes) < 1.7 * MIB


async def test_a_short_disk_is_compacted_without_a_pause_once_half_the_data_is_deleted(disks, monkeypatch):
    monkeypatch.setattr(space_monitor, "COMPACT_SECONDS", 60)
    async with memory_cluster(1, snapshots=disks.snapshots) as cluster:
        leader = await cluster.leader()
        await leader.write_many([Put(key, bytes(100_000)) for key in "abcde"])
        await disks.fill("n1")
        first = leader.metrics().value.snapshot
        await leader.write(Delete("a"))
        await asyncio.sleep(3)
        assert leader.metrics().value.snapshot == first is not None
        await leader.write_many([Delete("b"), Delete("c")])
        await asyncio.sleep(3)
        assert disks.used("n1") - disks.others["n1"] < 250_000


@pytest.mark.slow
async def test_a_leader_without_space_for_the_snapshot_that_a_peer_needs_keeps_serving(disks):
    config = Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1)
    async with memory_cluster(1, snapshots=disks.snapshots, machine=DurableKv, config=config) as cluster:
        leader = cluster.raft("n1")
        leader.trigger().purge_log((await leader.kv_put("a", b"1")).revision)
        disks.others["n1"] = disks.total
        await asyncio.sleep(7)
        learner = await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"), blocking=False)
        await asyncio.sleep(3)
        assert ((await leader.kv_get("a")).value, learner.metrics().value.last_applied) == (b"1", None)
        disks.others.clear()
        await cluster.eventually(lambda: len(learner.machine) == 1, "the snapshot")
