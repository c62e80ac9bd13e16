"""A node stops and answers all callers when its storage, its state machine or its own code fails."""

import asyncio
from typing import Any

import pytest

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import Fatal, OutcomeUnknown, Overloaded, RaftError, StorageError
from raftkit_core.instrument import Instrument
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.node.raft import Raft
from raftkit_core.runtime.command_runner import CommandRunner
from raftkit_core.runtime.log_writer import LogWriter
from raftkit_core.runtime.snapshots import SnapshotBuilder
from raftkit_core.runtime.stalls import StallDetector
from raftkit_core.state_machine.interface import ApplyBatch
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.testing.inside import Inside
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.messages import HeartbeatRequest
from raftkit_core.types.metrics import ServerState

pytestmark = pytest.mark.virtual_time


async def died(raft: Raft) -> Any:
    return (await raft.wait(5).metrics(lambda m: not m.running, "the node to stop")).fatal


@pytest.mark.claim("api-append-entries-callback", "api-running-state", "api-fatal-storageerror")
async def test_a_storage_error_stops_the_node_and_every_call_names_it() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        cluster.disk("n1").fail_writes = StorageError("no space left on device", subject="log")
        with pytest.raises(OutcomeUnknown, match="no space left") as told:
            await raft.client_write(Put("a", b"1"))
        assert isinstance(told.value.__cause__, Fatal)
        assert isinstance(told.value.__cause__.__cause__, StorageError)
        metrics = raft.metrics().value
        assert (metrics.running, metrics.state) == (False, ServerState.SHUTDOWN)
        assert metrics.fatal is not None
        assert "no space left" in metrics.fatal
        for call in (
            raft.client_write(Put("a", b"1")),
            raft.read(Get("a")),
            raft.is_initialized(),
        ):
            with pytest.raises(Fatal, match="no space left") as refused:
                await call
            assert refused.value.outcome == "not_applied"
        assert cluster.log("n1")[-1].index == 1, "the failed write is not there"


@pytest.mark.claim("fault-D1")
async def test_nothing_leaves_a_node_after_its_storage_failed() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        failing = next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id)
        store_id = cluster.raft(failing).store_id
        sent: list[str] = []

        def look(src: NodeId, _dst: NodeId, kind: str, _message: Any) -> None:
            if src == failing:
                sent.append(kind)

        cluster.hub.pre_hook = look
        cluster.disk(failing).fail_writes = StorageError("broken")
        await leader.client_write(Put("a", b"1"))
        await died(cluster.raft(failing))
        sent.clear()
        vote = leader.metrics().value.vote
        peer = PeerIdentity(leader.id, leader.store_id)
        with pytest.raises(Fatal):
            await Inside(cluster.raft(failing)).service.heartbeat(HeartbeatRequest(vote, None, None, 500), peer)
        await asyncio.sleep(5)
        assert sent == []
        replication = leader.metrics().value.replication
        assert replication is not None
        matching = replication[failing].matching
        assert matching is not None
        assert matching.index == cluster.log(failing)[-1].index, "what it acknowledged is what it holds"
        assert store_id
        await leader.client_write(Put("b", b"2"))


@pytest.mark.claim("fault-D3")
async def test_a_leader_whose_storage_fails_is_replaced_and_no_acknowledged_write_is_lost() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("kept", b"1"))
        cluster.disk(leader.id).fail_writes = StorageError("broken")
        pending = leader.client_write_ff(Put("unknown", b"1"))
        with pytest.raises(OutcomeUnknown):
            await pending
        others = [node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id]
        new_leader = await cluster.leader(*others)
        assert (await new_leader.read(Get("kept"))).value == b"1"
        raft = await cluster.restart(leader.id)
        await cluster.leader()
        await new_leader.write(Put("b", b"2"))
        assert (await raft.read(Get("b"))).value == b"2"


class Poisoned(KvStateMachine):
    """A state machine that raises when it applies a write to the key ``poison``."""

    error: type[BaseException] = RuntimeError

    def apply(self, batch: ApplyBatch) -> Any:
        for entry in batch.entries:
            if entry.command.key == "poison":
                raise self.error("cannot apply this")
        return super().apply(batch)


class PoisonedLater(Poisoned):
    def apply(self, batch: ApplyBatch) -> Any:
        return self._later(batch)

    async def _later(self, batch: ApplyBatch) -> Any:
        await asyncio.sleep(0.01)
        return super().apply(batch)


class CancelledLater(PoisonedLater):
    error = asyncio.CancelledError


class TooFew(KvStateMachine):
    def apply(self, batch: ApplyBatch) -> Any:
        results = super().apply(batch)
        return results[:-1] if any(entry.command.key == "poison" for entry in batch.entries) else results


class NoResults(KvStateMachine):
    def apply(self, batch: ApplyBatch) -> Any:
        return None if any(entry.command.key == "poison" for entry in batch.entries) else super().apply(batch)


@pytest.mark.parametrize("machine", [Poisoned, PoisonedLater, CancelledLater, TooFew, NoResults])
async def test_a_failing_state_machine_stops_its_node_and_is_named(machine: Any) -> None:
    async with memory_cluster(1, machine=machine) as cluster:
        raft = cluster.raft("n1")
        await raft.client_write(Put("fine", b"1"))
        with pytest.raises(OutcomeUnknown, match=r"kv/1"):
            await raft.client_write(Put("poison", b"1"))
        assert "kv/1" in str(await died(raft))


@pytest.mark.claim("fault-G1")
async def test_an_entry_that_crashes_the_machine_is_retried_at_every_start() -> None:
    async with memory_cluster(1, machine=Poisoned) as cluster:
        raft = cluster.raft("n1")
        with pytest.raises(OutcomeUnknown):
            await raft.client_write(Put("poison", b"1"))
        await cluster.kill("n1")
        raft = await cluster.start("n1")
        assert "T1-n1.2" in str(await died(raft))


async def test_no_write_succeeds_after_the_storage_has_failed() -> None:
    class Slow(KvStateMachine):
        def apply(self, batch: ApplyBatch) -> Any:
            return self._later(batch)

        async def _later(self, batch: ApplyBatch) -> Any:
            await asyncio.sleep(0.5)
            return super().apply(batch)

    async with memory_cluster(1, machine=Slow) as cluster:
        raft = cluster.raft("n1")
        first = raft.client_write_ff(Put("a", b"1"))
        await asyncio.sleep(0.1)
        cluster.disk("n1").fail_writes = StorageError("broken")
        second = raft.client_write_ff(Put("b", b"2"))
        for future in (first, second):
            with pytest.raises(OutcomeUnknown, match="broken"):
                await future


@pytest.mark.claim("api-fatal-panicked", "openraft-shutdown-2")
async def test_a_failure_inside_the_loop_stops_the_node_with_its_cause() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")

        def fail(_now: float) -> None:
            raise AssertionError("an invariant is broken")

        raft._core.call(fail)
        await asyncio.sleep(0.01)
        with pytest.raises(Fatal, match="an invariant is broken") as refused:
            await raft.client_write(Put("a", b"1"))
        assert isinstance(refused.value.__cause__, AssertionError)


@pytest.mark.claim("api-raft-state-f", "api-fatal-panicked", "openraft-with-raft-state", "openraft-shutdown-2")
async def test_an_error_in_a_caller_s_function_is_raised_to_the_caller_only() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        with pytest.raises(ZeroDivisionError):
            await raft.with_raft_state(lambda state: 1 / 0)
        assert await raft.with_raft_state(lambda state: state.committed) is not None
        await raft.client_write(Put("a", b"1"))


@pytest.mark.parametrize(("error", "told"), [(StopIteration, RuntimeError), (asyncio.CancelledError,) * 2])
async def test_an_exception_that_a_future_cannot_carry_still_reaches_the_caller(
    error: Any, told: type[BaseException]
) -> None:
    """An asyncio future cannot carry some exceptions, such as the ``StopIteration`` from ``next`` on an empty
    iterator."""

    def function(_state: Any) -> None:
        raise error

    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        asked = asyncio.ensure_future(raft.with_raft_state(function))
        await asyncio.wait([asked], timeout=5)
        with pytest.raises(told):
            asked.result()
        await raft.client_write(Put("a", b"1"))


async def test_calls_queued_when_the_node_fails_are_all_answered() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        calls = [
            asyncio.ensure_future(outcome(call))
            for call in (
                leader.client_write(Put("a", b"1")),
                leader.change_membership(["n1", "n2"]),
                leader.with_raft_state(lambda state: None),
                leader.get_read_log_id(),
                leader.transfer_leader(),
                leader.client_write_many([Put("b", b"1"), Put("c", b"1")]),
            )
        ]
        await asyncio.sleep(0)
        leader.fail(RuntimeError("gone"))
        results = await asyncio.gather(*calls)
        told = [*results[:5], *results[5]]
        assert all(isinstance(result, Fatal | OutcomeUnknown) for result in told), told


async def test_a_call_that_breaks_the_engine_is_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: Any, **__: Any) -> None:
        raise AssertionError("a state that cannot be")

    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        monkeypatch.setattr(Engine, "handle_change_membership", broken)
        with pytest.raises(Fatal, match="cannot be") as told:
            await asyncio.wait_for(leader.change_membership(["n1", "n2"]), 5)
        assert told.value.outcome == "unknown"


async def test_writes_after_one_that_breaks_the_engine_are_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    async with memory_cluster(1) as cluster:
        take, taken = Engine.handle_client_write, []

        def handle(self: Engine, payloads: list[bytes], *arguments: Any) -> Any:
            if len(payloads) > 1:
                return Overloaded("too much at once")
            taken.append(payloads)
            if len(taken) == 2:
                raise AssertionError("a state that cannot be")
            return take(self, payloads, *arguments)

        monkeypatch.setattr(Engine, "handle_client_write", handle)
        written = [cluster.raft("n1").client_write_ff(Put("k", b"v")) for _ in range(4)]
        told = await asyncio.wait_for(asyncio.gather(*written, return_exceptions=True), 5)
        assert [each.outcome for each in told if isinstance(each, RaftError)] == ["unknown"] * 2 + ["not_applied"] * 2


async def test_instruments_are_told_why_the_node_stopped() -> None:
    class Watching(Instrument):
        def __init__(self) -> None:
            self.fatal: list[str] = []

        def on_fatal(self, error: BaseException) -> None:
            self.fatal.append(str(error))

    async with memory_cluster(0) as cluster:
        watching = Watching()
        raft = await cluster.start("n1", instruments=[watching])
        raft.fail(RuntimeError("gone"))
        await died(raft)
        await raft.shutdown()
        assert watching.fatal == ["gone"]


# --- snapshots --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("part", "method"),
    [
        (LogWriter, "_advance"),
        (CommandRunner, "_on_append_response"),
        (CommandRunner, "_on_heartbeat_response"),
        (SnapshotBuilder, "set_published"),
        (StallDetector, "loop_was_late"),
    ],
)
@pytest.mark.slow
async def test_an_error_in_a_callback_of_the_runtime_stops_the_node(monkeypatch, part, method):
    original, errors = getattr(part, method), []

    def fail_once(*arguments):
        if errors:
            raise errors.pop()
        return original(*arguments)

    async def write_later(batch):
        write(batch)

    monkeypatch.setattr(part, method, fail_once)
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        write = leader._core.writer.storage.write
        monkeypatch.setattr(leader._core.writer.storage, "write", write_later)
        errors.append(MemoryError())
        leader.trigger().snapshot()
        await outcome(leader.kv_put("key", b""))
        await asyncio.sleep(2)
        assert [raft.metrics().value.fatal for raft in cluster.rafts.values() if raft.fatal] == ["MemoryError"]
