"""A faulty plugin causes an error that names it, and never wrong data.

What hangs is in ``test_misuse_hanging.py``, what blocks in ``test_misuse_blocking.py``, failing machines and disks in
``test_fail_stop.py``; broken imports and names in ``tests/core/plugins``; storages that break their contract in the
conformance kit's own tests.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
from cluster_steps import ALL, ON_REQUEST
from misuse import Stalls, block, ends
from waiting import eventually

from raftkit_core.errors import OutcomeUnknown, PluginError, RaftError, RPCTimeout, StorageError, WaitTimeout
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.memory import MemoryNetwork, MemoryNetworkFactory
from raftkit_core.node.raft import Raft
from raftkit_core.state_machine.interface import ApplyBatch, MsgspecCodec
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.membership import Node
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.snapshot import SnapshotMeta, SnapshotSource

pytestmark = pytest.mark.virtual_time


async def died(raft: Raft) -> str:
    return str((await raft.wait(10).metrics(lambda m: not m.running, "the node to stop")).fatal)


# --- a machine that fails is named ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.claim("fault-G1")
async def test_the_status_of_every_stopped_node_names_the_entry_that_crashes_the_machine() -> None:
    class Poisoned(KvStateMachine):
        def apply(self, batch: ApplyBatch) -> Any:
            if any(entry.command.key == "poison" for entry in batch.entries):
                raise ValueError("cannot apply this")
            return super().apply(batch)

    async with memory_cluster(3, machine=Poisoned) as cluster:
        leader = await cluster.leader()
        with pytest.raises(OutcomeUnknown, match="cannot apply this"):
            await leader.client_write(Put("poison", b"1"))
        await died(leader)
        await asyncio.sleep(10)
        dead = [raft for raft in cluster.rafts.values() if raft.fatal is not None]
        assert len(dead) == 2, "whoever learns that it is committed; the last one cannot, alone"
        for raft in dead:
            status = await raft.status()
            assert status.fatal is not None
            assert "kv/1" in status.fatal
            assert "ValueError: cannot apply this" in status.fatal
            assert status.applied == 1, "it was not skipped"


@pytest.mark.slow
@pytest.mark.claim("fault-G2")
@pytest.mark.parametrize("results", [None, 7, [], [1, 2, 3], "text"], ids=repr)
async def test_invalid_results_stop_the_node_and_name_the_state_machine(results: Any) -> None:
    class Wrong(KvStateMachine):
        def apply(self, batch: ApplyBatch) -> Any:
            return results

    async with memory_cluster(1, machine=Wrong) as cluster:
        with pytest.raises(OutcomeUnknown, match="kv/1"):
            await cluster.raft("n1").client_write(Put("a", b"1"))
        assert "kv/1" in await died(cluster.raft("n1"))


@pytest.mark.claim("fault-G2")
@pytest.mark.parametrize("chunks", [None, [b"list"], b"bytes"], ids=repr)
async def test_an_invalid_snapshot_stream_is_reported_with_the_state_machine(chunks: Any, caplog) -> None:
    class Wrong(KvStateMachine):
        def snapshot(self) -> Any:
            return chunks

    async with memory_cluster(1, machine=Wrong) as cluster:
        cluster.raft("n1").trigger().snapshot()
        await eventually(lambda: "a snapshot of kv/1 cannot be built" in caplog.text)
        await cluster.raft("n1").kv_put("key", b"")


# --- observers --------------------------------------------------------------------------------------------------------


@pytest.mark.claim("fault-G4")
async def test_a_failing_or_blocking_instrument_does_not_stop_the_node(caplog: pytest.LogCaptureFixture) -> None:
    class Careless(Stalls):
        def on_server_state(self, state: ServerState) -> None:
            raise RuntimeError("an observer's own mistake")

        def on_leader_change(self, leader: str | None, term: int) -> Any:
            block(0.3)
            return object()

    async with memory_cluster(0) as cluster:
        told = Careless()
        raft = await cluster.start("n1", instruments=[told])
        await raft.initialize(["n1"])
        await raft.wait(5).current_leader("n1")
        await raft.client_write(Put("a", b"1"))
        assert told.names == {"Careless.on_leader_change"}
        assert caplog.text.count("Careless.on_server_state failed") == 1, "the first one is logged"
        assert raft.fatal is None


# --- a storage that gives what it did not take ------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.claim("fault-D10", "fault-G6", "openraft-issue-1795-storage")
@pytest.mark.parametrize("gives", ["nothing", "a hole", "too late", "an error"])
async def test_a_storage_that_returns_wrong_entries_stops_the_node(gives: str) -> None:
    lying = False

    class Lying(MemoryLogStorage):
        async def read(self, start: int, stop: int, max_bytes: int) -> Any:
            found = await super().read(start, stop, max_bytes)
            if not lying:
                return found
            match gives:
                case "nothing":
                    return []
                case "a hole":
                    return [*found[:1], *found[2:]]
                case "too late":
                    return found[1:]
            raise OSError("read error")

    async with memory_cluster(1, storage=Lying) as cluster:
        await cluster.raft("n1").client_write_many([Put(f"k{number}", b"v") for number in range(10)])
        raft = await cluster.restart("n1")  # its entries are no longer in memory
        await raft.wait(5).applied_index_at_least(12)
        lying = True
        await cluster.start("n2")
        await outcome(raft.add_learner("n2", cluster.address("n2"), timeout=3))
        assert raft.fatal is not None
        assert ("read error" if gives == "an error" else "the storage gave") in str(raft.fatal)


# --- a machine that differs from node to node -------------------------------------------------------------------------


@pytest.mark.claim("fault-G7")
async def test_diverged_state_machines_have_different_digests() -> None:
    class Different(KvStateMachine):
        made = 0

        def __init__(self) -> None:
            super().__init__()
            type(self).made += 1
            self._mine = str(self.made).encode()

        def apply(self, batch: ApplyBatch) -> Any:
            other = [msgspec.structs.replace(each, command=Put(each.command.key, self._mine)) for each in batch.entries]
            batch.entries = other  # type: ignore[misc]
            return super().apply(batch)

    async with memory_cluster(3, machine=Different) as cluster:
        leader = await cluster.leader()
        done = await leader.client_write(Put("a", b"1"))
        await cluster.applied(done.log_id.index)
        shown = [await raft.status(digest=True) for raft in cluster.rafts.values()]
        assert len({status.applied for status in shown}) == 1
        assert len({status.digest for status in shown}) == 3


# --- transports -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.claim("fault-G8")
@pytest.mark.parametrize("fault", ["raises", "raises at once", "cancels itself", "gives nonsense", "answers nonsense"])
async def test_a_faulty_transport_stops_no_node(fault: str) -> None:
    broken = False

    class Network(MemoryNetwork):
        def append_entries(self, request: Any, timeout: float) -> Any:
            if not broken:
                return super().append_entries(request, timeout)
            if fault == "raises at once":
                raise KeyError("a plugin's mistake")
            if fault == "gives nonsense":
                return 7
            return self._fail()

        async def _fail(self) -> Any:
            if fault == "cancels itself":
                raise asyncio.CancelledError
            if fault == "answers nonsense":
                return "yes"
            raise KeyError("a plugin's mistake")

    class Factory(MemoryNetworkFactory):
        def connect(self, target: str, node: Node, service: Any) -> MemoryNetwork:
            network = Network(self, target, self._address_of(node.peer), service)
            self._networks.append(network)
            return network

    async with memory_cluster(3, network=Factory) as cluster:
        leader = await cluster.leader()
        broken = True
        told = await ends(leader.client_write(Put("a", b"1"), timeout=1), 1.2)
        assert told.outcome == "unknown"
        assert all(raft.fatal is None for raft in cluster.rafts.values())
        broken = False
        await leader.client_write(Put("b", b"1"))


# --- codecs -----------------------------------------------------------------------------------------------------------


@pytest.mark.claim("fault-G9")
async def test_every_entry_is_encoded_once() -> None:
    class Unsteady(MsgspecCodec):
        count = 0

        def encode_command(self, command: Any) -> bytes:
            type(self).count += 1
            return super().encode_command(Put(command.key, command.value + str(self.count).encode()))

    class Machine(KvStateMachine):
        codec = Unsteady(Put, Any)

    async with memory_cluster(3, machine=Machine) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        await leader.client_write(Put("a", b"v"))
        last = await outcome(follower.write(Put("b", b"v")))
        assert not isinstance(last, RaftError), last
        await cluster.applied(last.log_id.index)
        logs = [[entry.payload for entry in cluster.log(node_id)] for node_id in ALL]
        assert logs[0] == logs[1] == logs[2], "bytes are made once, by whoever took the command"
        assert len({raft.machine.digest() for raft in cluster.rafts.values()}) == 1


# --- tasks and cancellation -------------------------------------------------------------------------------------------


@pytest.mark.claim("fault-G10")
async def test_a_plugin_that_cancels_its_own_task_does_not_cancel_the_caller() -> None:
    class Suicidal(KvStateMachine):
        def query(self, query: Any) -> Any:
            return self._cancel()

        async def _cancel(self) -> Any:
            task = asyncio.current_task()
            assert task is not None
            task.cancel()
            await asyncio.sleep(0)

    async with memory_cluster(1, machine=Suicidal) as cluster:
        raft = cluster.raft("n1")
        with pytest.raises(PluginError, match="cancelled itself"):
            await raft.read(Get("a"))
        await raft.client_write(Put("a", b"1"))


# --- snapshots --------------------------------------------------------------------------------------------------------


@pytest.mark.claim("fault-G12")
async def test_a_snapshot_with_an_older_state_than_announced_is_refused() -> None:
    lying = False

    class Older(SnapshotSource):
        """An older snapshot under a newer one's name."""

        def __init__(self, honest: SnapshotSource, meta: SnapshotMeta) -> None:
            self._honest = honest
            self.meta = meta

        def open(self, offset: int = 0, chunk_bytes: int = 1024 * 1024) -> AsyncIterator[bytes]:
            return self._honest.open(offset, chunk_bytes)

        async def close(self) -> None:
            await self._honest.close()

    kept: list[Any] = []

    class Lying(MemorySnapshotStorage):
        async def source(self) -> SnapshotSource | None:
            found = await super().source()
            if not lying or found is None:
                return found
            older = MemorySnapshotStorage(MemoryDisk("older"))
            older.disk.snapshot = kept[0]
            honest = await older.source()
            assert honest is not None
            return Older(honest, found.meta)

    async with memory_cluster(1, config=ON_REQUEST, snapshots=Lying) as cluster:
        leader = cluster.raft("n1")
        for key in ("a", "b"):
            done = await leader.client_write(Put(key, b"1"))
            leader.trigger().snapshot()
            await leader.wait(5).snapshot(done.log_id)
            kept.append(cluster.disk("n1").snapshot)
        await leader.wait(5).purged(done.log_id)
        lying = True
        await cluster.start("n2")
        told = await outcome(leader.add_learner("n2", cluster.address("n2"), timeout=2))
        assert isinstance(told, WaitTimeout | RPCTimeout)
        assert cluster.raft("n2").machine.digest() == KvStateMachine().digest(), "nothing of it was taken over"
        await cluster.kill("n2")
        await cluster.kill("n1")
        with pytest.raises(StorageError):
            await cluster.start("n1")


async def test_a_write_proposed_inside_apply_is_applied_afterwards() -> None:
    """The write is proposed outside an iteration of the node's loop: its batch is applied right after an awaited batch
    has finished."""
    applied: list[int] = []

    class Proposing(KvStateMachine):
        raft: Any = None

        def apply(self, batch: ApplyBatch) -> Any:
            applied.extend(entry.log_id.index for entry in batch.entries)
            keys = [entry.command.key for entry in batch.entries]
            if "slow" in keys:
                return self._later(batch)
            if "propose" in keys:
                self.raft.client_write_ff(Put("proposed", b"1"))
            return super().apply(batch)

        async def _later(self, batch: ApplyBatch) -> Any:
            await asyncio.sleep(1)
            return super().apply(batch)

    async with memory_cluster(1, machine=Proposing) as cluster:
        raft = await cluster.leader()
        raft.machine.raft = raft  # type: ignore[attr-defined]
        calls = []
        for key in ("slow", "propose"):
            calls.append(raft.client_write_ff(Put(key, b"1"), timeout=0.1))
            await asyncio.sleep(0.2)
        assert all(isinstance(call.exception(), OutcomeUnknown) for call in calls)
        raft._core._writes._single_writes = 2  # as after sequential writes: the next write is handled at once
        done = await raft.wait(5).applied_index_at_least(4)
        assert (done.running, applied) == (True, [2, 3, 4])
