"""The stream of append requests to one peer, over a transport that the test controls."""

import asyncio
from collections.abc import Iterator

import pytest

from raftkit_core.engine.commands import AppendInputEntries, PurgeLog, Replicate
from raftkit_core.errors import NetworkError, RPCTimeout
from raftkit_core.network.reply import Reply
from raftkit_core.runtime.log_writer import LogTail, LogWriter
from raftkit_core.runtime.replication import ReplicationStream, RequestCache
from raftkit_core.runtime.stalls import StallDetector
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage
from raftkit_core.testing.virtual_time import VirtualClock
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import Entry, entries_of
from raftkit_core.types.log_id import LogId
from raftkit_core.types.messages import AppendEntriesRequest, AppendEntriesResponse
from selftest.builders import entry, log_id, vote

pytestmark = pytest.mark.virtual_time

VOTE = vote(1, committed=True)


def at(index: int) -> LogId:
    return log_id(1, "n1", index)


class Peer:
    """A transport that keeps every request until the test answers it."""

    target = "n2"

    def __init__(self) -> None:
        self.sent: list[tuple[AppendEntriesRequest, Reply[AppendEntriesResponse]]] = []

    def append_entries(self, request: AppendEntriesRequest, timeout: float) -> Reply[AppendEntriesResponse]:
        reply: Reply[AppendEntriesResponse] = Reply()
        self.sent.append((request, reply))
        return reply

    def backoff(self) -> Iterator[float]:
        while True:
            yield 0.1

    def succeeded(self, target: str) -> None: ...

    def failed(self, target: str, error: BaseException) -> None: ...


class SlowReads(MemoryLogStorage):
    """A log storage whose reads wait until the test releases them, and then return what the log holds at that
    moment."""

    def __init__(self, disk: MemoryDisk) -> None:
        super().__init__(disk)
        self.gate = asyncio.Event()
        self.reading = 0

    async def read(self, start: int, stop: int, max_bytes: int) -> list[Entry]:
        self.reading += 1
        await self.gate.wait()
        return await super().read(start, stop, max_bytes)


class Stage:
    """A log writer together with a replication stream that sends its entries."""

    async def __aenter__(self) -> Stage:
        self.peer = Peer()
        self.storage = SlowReads(MemoryDisk())
        await self.storage.open(AdapterContext("n1", clock=VirtualClock()))
        self.answers: list[AppendEntriesResponse] = []
        self.failed_epochs: list[int] = []
        self.failures: list[BaseException] = []
        self.writer = LogWriter(self.storage, self._save_lease)
        self.writer.attach(lambda io_id: None, self.failures.append)
        self.writer.start_at(0, 0)
        self.stream = ReplicationStream(
            repairs=lambda index, error: False,
            period=1,
            target="n2",
            network=self.peer,  # type: ignore[arg-type]
            writer=self.writer,
            peers=self.peer,  # type: ignore[arg-type]
            stalls=StallDetector(),
            requests=RequestCache(),
            answered=lambda command, response: self.answers.append(response),
            epoch_failed=lambda period, target, epoch: self.failed_epochs.append(epoch),
            failed=self.failures.append,
            lease_ms=500,
            max_payload_bytes=1000,
            max_bytes_inflight=2000,
            base_timeout=1.0,
        )
        return self

    async def __aexit__(self, *error: object) -> None:
        self.stream.close()
        await self.storage.close()

    async def _save_lease(self, lease_ms: int) -> None: ...

    def append(self, *sizes: int) -> None:
        first = self.writer.tail.read(0, 1000, 10**9) or []
        entries = [entry(at(len(first) + n), bytes(size)) for n, size in enumerate(sizes)]
        self.writer.submit(AppendInputEntries(len(first) + 1, entries_of(entries)))
        self.writer.kick()

    def order(self, first: int, last: int, *, epoch: int = 1, single: bool = False) -> None:
        prev = at(first - 1) if first else None
        self.stream.replicate(Replicate(0, 1, "n2", epoch, 1, 0.0, VOTE, prev, last, None, single))


async def test_the_next_probe_leaves_when_the_last_call_of_a_full_window_fails() -> None:
    """Guards against a lost wake-up: the next epoch's probe waits for the window, which is freed by a failed call."""
    async with Stage() as stage:
        stage.append(10, 1000, 1000, 10)
        for index in range(3):
            stage.order(index, index)
        (_, small), (_, large), (_, larger) = stage.peer.sent

        small.set_exception(RPCTimeout("lost"))
        await asyncio.sleep(1)
        assert (stage.failed_epochs, stage.answers) == ([1], [])
        stage.order(0, 3, epoch=2, single=True)  # the probe that the engine sends after a failure
        assert len(stage.peer.sent) == 3, "the window is full of what is still on its way"

        large.set_exception(NetworkError("broken"))
        larger.set_exception(NetworkError("broken"))

        assert len(stage.peer.sent) == 4, "the probe"


async def test_a_storage_read_of_purged_entries_after_a_failure_does_not_stop_the_node() -> None:
    """While the stream reads entries from storage, its epoch fails and the engine purges those entries. The read then
    finds them gone, which must not be treated as damaged storage."""
    async with Stage() as stage:
        stage.append(10, 10, 10, 10)
        stage.writer.tail = LogTail(4)  # empty the in-memory tail, so entries must be read from storage
        stage.order(3, 3)  # starts a storage read, which waits
        await asyncio.sleep(0.01)
        assert stage.storage.reading == 1
        stage.stream._fail_epoch(1, 0.02)  # an earlier call of the epoch was lost
        await asyncio.sleep(1)
        assert (stage.failed_epochs, stage.answers) == ([1], [])

        stage.writer.submit(PurgeLog(9, at(3)))
        stage.writer.kick()
        stage.storage.gate.set()
        await asyncio.sleep(1)

        assert stage.failures == []


async def test_the_command_after_an_outdated_storage_read_is_sent() -> None:
    async with Stage() as stage:
        stage.append(10, 10, 10, 10)
        stage.writer.tail = LogTail(4)
        stage.order(3, 3)
        await asyncio.sleep(0.01)
        stage.stream._fail_epoch(1, 0.02)
        await asyncio.sleep(1)
        stage.writer.submit(PurgeLog(9, at(3)))
        stage.writer.kick()
        stage.order(4, 3, epoch=2, single=True)  # a probe after the purged entries
        stage.storage.gate.set()
        await asyncio.sleep(1)

        assert stage.failures == []
        ((probe, _),) = stage.peer.sent
        assert (probe.prev_log_id, probe.entries) == (at(3), [])
