"""``snapshot`` may be a coroutine. The node applies and restores nothing until it has returned."""

import asyncio

import pytest

from raftkit_core import Config
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.runtime.snapshots import CAPTURE_SECONDS
from raftkit_core.state_machine.capture import Chunks, capture
from raftkit_core.storage.memory import MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import CompareAndSet
from raftkit_core.types.log_id import index_of
from raftkit_core.types.session import SessionSerial

pytestmark = pytest.mark.virtual_time


class Gated(KvStateMachine):
    """Captures the state that it has when the gate opens."""

    def __init__(self):
        super().__init__()
        self.gate, self.calls, self.error = asyncio.Event(), [], None

    async def snapshot(self):
        self.calls.append("capture")
        try:
            await self.gate.wait()
        finally:
            self.calls.append("end")
        if self.error is not None:
            raise self.error
        return super().snapshot()

    def digest(self):
        return None

    digest_in_steps = digest

    async def restore_all(self, meta, chunks, records):
        self.calls.append("restore")
        await super().restore_all(meta, chunks, records)


class Wrapped(Gated):
    def snapshot(self):
        return asyncio.ensure_future(super().snapshot())


async def begin_capture(cluster, raft):
    raft.trigger().snapshot()
    await cluster.eventually(lambda: raft.machine.calls[-1:] == ["capture"], "a capture")
    return raft.metrics().value.last_applied


@pytest.mark.parametrize("machine", [Gated, Wrapped])
async def test_data_and_sessions_in_the_snapshot_are_those_of_its_entry(machine):
    async with memory_cluster(1, machine=machine) as cluster:
        raft = await cluster.leader()
        serial = SessionSerial((await raft.open_session(600)).ref, 1, 0)
        applied = await begin_capture(cluster, raft)
        write = asyncio.ensure_future(raft.write(CompareAndSet("k", None, b"v"), session=serial))
        await asyncio.sleep(1)
        assert (write.done(), raft.metrics().value.last_applied) == (False, applied)
        raft.machine.gate.set()
        written = await write
        await raft.wait(5).snapshot(applied)

        await cluster.restart("n1")
        raft = await cluster.leader()
        assert raft.machine.calls == ["restore"]
        assert (await raft.kv_get("k")).revision == written.log_id.index
        again = await raft.write(CompareAndSet("k", None, b"v"), session=serial)
        assert (again.log_id, again.data) == (written.log_id, written.data)


async def test_after_a_failed_capture_the_node_applies_and_tries_again():
    async with memory_cluster(1, machine=Gated) as cluster:
        raft = await cluster.leader()
        await begin_capture(cluster, raft)
        raft.machine.error = TimeoutError("of the machine")
        raft.machine.gate.set()
        await raft.kv_put("k", b"v")
        assert "TimeoutError" in (await raft.status()).snapshot_error
        raft.machine.error = None
        await raft.wait(5).metrics(lambda now: now.snapshot is not None)


@pytest.mark.slow
async def test_a_capture_that_never_returns_is_reported_and_cancelled(caplog):
    async with memory_cluster(1, machine=Gated) as cluster:
        raft = await cluster.leader()
        await begin_capture(cluster, raft)
        await asyncio.sleep(CAPTURE_SECONDS + 1)
        assert raft.machine.calls == ["capture", "end"]
        assert caplog.text.count("Gated.snapshot has not finished") == 1
        assert "not captured its state within 600 s" in (await raft.status()).snapshot_error
        await raft.kv_put("k", b"v")


@pytest.mark.parametrize("machine", [Gated, Wrapped])
@pytest.mark.parametrize("turns", range(4))
async def test_a_stop_cancels_a_capture_at_once(machine, turns):
    async with memory_cluster(1, machine=machine) as cluster:
        raft, loop = await cluster.leader(), asyncio.get_running_loop()
        raft.trigger().snapshot()
        for _ in range(turns):
            await asyncio.sleep(0)
        began = loop.time()
        await cluster.stop("n1")
        assert loop.time() - began < 0.5
        assert raft.machine.calls in ([], ["capture", "end"])
        assert cluster.disk("n1").snapshot is None


async def test_a_snapshot_from_the_leader_waits_for_the_capture():
    config = Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1)
    async with memory_cluster(3, machine=Gated, config=config) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        await cluster.applied((await leader.kv_put("k", b"old")).revision)
        await begin_capture(cluster, follower)
        cluster.hub.isolate(follower.id)
        last = [await leader.kv_put("k", b"new") for _ in range(5)][-1].revision
        await asyncio.sleep(2)
        leader.machine.gate.set()
        leader.trigger().snapshot()
        await leader.wait(5).metrics(lambda now: now.snapshot is not None)
        leader.trigger().purge_log(last)
        await leader.wait(30).metrics(lambda now: index_of(now.purged) >= last)
        cluster.hub.heal()
        await asyncio.sleep(3)
        assert follower.machine.calls == ["capture"]
        follower.machine.gate.set()
        await cluster.applied(last)
        assert follower.machine.calls == ["capture", "end", "restore"]
        assert index_of(cluster.disk(follower.id).snapshot[0].last_log_id) >= last
        assert (await follower.kv_get("k", consistency="stale")).value == b"new"


async def test_a_snapshot_that_cannot_be_written_is_released():
    closed = []

    class Chunks:
        async def __anext__(self):
            raise AssertionError("nothing is read")

        async def aclose(self):
            closed.append(self)

    class Captures(KvStateMachine):
        async def snapshot(self):
            return Chunks()

    class Refuses(MemorySnapshotStorage):
        async def sink(self, *arguments, **named):
            raise OSError("no sink")

    async with memory_cluster(1, machine=Captures, snapshots=Refuses) as cluster:
        (await cluster.leader()).trigger().snapshot()
        await asyncio.sleep(0.5)
        assert len(closed) == 1


async def test_chunks_that_could_also_be_awaited_are_iterated():
    class Cursor(Chunks):
        def __await__(self):
            raise AssertionError("awaited")

    class WithCursor(KvStateMachine):
        def snapshot(self):
            return Cursor(super().snapshot())

    assert isinstance(await capture(WithCursor()), Cursor)
    async with memory_cluster(1, machine=WithCursor) as cluster:
        raft = await cluster.leader()
        await raft.kv_put("k", b"v")
        raft.trigger().snapshot()
        await raft.wait(5).metrics(lambda now: now.snapshot is not None)
