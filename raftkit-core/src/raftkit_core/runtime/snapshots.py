"""Builds snapshots of the state machine, restores from them, and sends them to peers.

Snapshots can be large, so they are streamed in chunks, and builds and transfers run in tasks of their own. A snapshot
contains the application's state machine and the system machine (raftkit's own state, such as sessions and locks) at the
same log id. It is published, that is, made the node's current snapshot, whole or not at all.

1. ``engine/handlers/snapshot.py:SnapshotHandler.check_policy`` decides when to build one. Durable machines build one
   only on demand.
2. ``snapshots.py:SnapshotBuilder.begin`` captures the state, and writes it while further entries are applied. If the
   capture must be awaited, batches and received snapshots wait for it. A failed build is repeated after a pause.
3. ``engine/handlers/snapshot.py:SnapshotHandler.try_purge`` deletes the entries that it covers, in steps. If a durable
   machine defers its syncs, ``state_machine_worker.py:StateMachineWorker.sync`` runs first; no log write waits for
   that.
4. If a peer needs purged entries, ``engine/handlers/replication.py:ReplicationHandler._send_snapshot`` requests a
   transfer, and ``snapshots.py:SnapshotTransfers.send`` runs it.
5. ``network/lanes.py:LaneNetwork.install_snapshot`` offers the snapshot and learns where to resume. The transport sends
   the chunks (``raftkit_http/peer/snapshots.py``).
6. On the peer, ``requests/peer_rpc.py:PeerService.install_snapshot`` collects them.
7. ``state_machine_worker.py:StateMachineWorker._install`` first makes the snapshot durable, and then restores the
   machine from it.
8. ``engine/handlers/following.py:FollowingHandler.on_snapshot_installed`` updates the log and the membership.
9. Beside a durable machine, ``services/health/obsolete_snapshots.py`` deletes it once the log has left it behind.

After a failed transfer, ``replication.py:ReplicationStream.snapshot_failed`` backs off, and the leader probes the peer
again.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import aclosing, nullcontext
from functools import partial
from typing import Any, cast

from msgspec import DecodeError

from raftkit_core.config import MIB
from raftkit_core.engine.commands import ReplicateSnapshot
from raftkit_core.errors import Fatal, LevelMismatch, RPCTimeout, StorageCorrupt, StorageError, StorageFull
from raftkit_core.runtime.callbacks import fatal_on_error
from raftkit_core.runtime.crashed_alone import explaining_a_crash
from raftkit_core.runtime.replication import ReplicationStream
from raftkit_core.runtime.stalls import Busy, StallDetector, timed_chunks
from raftkit_core.state_machine.capture import Chunks, is_pending
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.state_machine.levels import Levels
from raftkit_core.storage.guard import is_unreadable, lacks_files
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.storage.snapshot_format import SnapshotHeader, encode_snapshot, read_snapshot
from raftkit_core.system.machine import SYSTEM_MACHINE, SystemMachine
from raftkit_core.system.stored_state import StoredState, joined
from raftkit_core.types.divergence import OTHER_LEVELS_ADVICE
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.messages import InstallSnapshotRequest, InstallSnapshotResponse
from raftkit_core.types.snapshot import SnapshotMeta, SnapshotSource

log = logging.getLogger("raftkit.runtime")

BUILD_RETRY_SECONDS = 1.0
BUILD_RETRY_SECONDS_MAX = 30.0
CAPTURE_SECONDS = 600.0
"""A capture is cancelled after this time, so that the node applies entries again."""
RETRY_SHARE = 1 / 10
"""At most this share of the time goes into builds that fail."""
LOG_SPACE_BYTES = 4 * MIB
"""A build leaves this much of the disk to the log, or an eighth of what was free if that is less."""


class SnapshotBuilder:
    """Builds one snapshot at a time. A build ends with a call of ``built(meta)``, with None if it gave no snapshot.

    A build that fails loses nothing, because the log is purged only afterwards. So it is reported, and ``retry()`` is
    called after a pause in which no other begins. Only damaged data ends with ``failed(error)``, which stops the node.
    """

    def __init__(
        self,
        machine: RaftStateMachine,
        system: SystemMachine,
        snapshots: RaftSnapshotStorage,
        stalls: StallDetector,
        *,
        new_snapshot_id: Callable[[LogId], str],
        cluster_id: Callable[[], str | None],
        built: Callable[[SnapshotMeta | None], None],
        retry: Callable[[], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._machine = machine
        self._system = system
        self._snapshots = snapshots
        self._stalls = stalls
        self._new_snapshot_id = new_snapshot_id
        self._cluster_id = cluster_id
        self._built = built
        self._fail = failed
        self.task: asyncio.Task[SnapshotMeta] | None = None
        self.published: LogId | None = None
        """Last log id of the last snapshot built or restored here."""
        self.busy: Busy | None = None
        """The state machine call that the build is waiting for. Each chunk counts as a new call."""
        self.written_bytes: int | None = None
        """The bytes that the running build has written; None if none is running."""
        self._began = 0.0
        self._retry = retry
        self.error: str | None = None
        """Why the last build failed. It quotes no exception of the state machine, whose text may contain data."""
        self.reports_damage: Callable[[BaseException], bool] = lambda error: False
        """Returns True if the node goes on with a flaw after this error."""
        self.failures = 0
        self._pause: asyncio.TimerHandle | None = None
        self._pause_seconds = BUILD_RETRY_SECONDS

    def begin(
        self, applied: LogId | None, membership: StoredMembership, has_space: Callable[[], bool]
    ) -> asyncio.Event | None:
        """Capture the state machine's state at ``applied``, then write it as a snapshot in a background task. Call this
        only between two batches, so that the state is consistent. If it returns an event, the state must stay
        unchanged until that is set."""
        if applied is None or applied == self.published or self.task is not None or self._pause is not None:
            self._built(None)
            return None
        self._began = self._stalls.now()
        try:
            if not has_space():
                raise _no_space()
            return self._start(applied, membership)
        except Exception as error:
            self._build_failed(error)
            return None

    def _start(self, applied: LogId, membership: StoredMembership) -> asyncio.Event | None:
        meta = SnapshotMeta(applied, membership, self._new_snapshot_id(applied), self._system.time_ms)
        header = SnapshotHeader.of(meta, cluster_id=self._cluster_id(), machine=self._machine.name)
        system = self._system.encode_parts()
        started = self._stalls.now()
        try:
            taken = self._machine.snapshot()
        finally:
            self._stalls.ran(self._machine, "snapshot", started)
        is_captured = asyncio.Event()
        self.written_bytes = 0
        self.task = asyncio.Task(self._write(meta, header, system, taken, is_captured))
        self.task.add_done_callback(self._build_done)
        if not is_pending(taken):
            return None
        self.task.add_done_callback(partial(_end_capture, taken, is_captured))
        return is_captured

    async def _write(
        self,
        meta: SnapshotMeta,
        header: SnapshotHeader,
        system: list[bytes],
        taken: AsyncIterator[bytes] | Awaitable[AsyncIterator[bytes]],
        is_captured: asyncio.Event,
    ) -> SnapshotMeta:
        chunks = Chunks(await self._capture(taken) if is_pending(taken) else cast("AsyncIterator[bytes]", taken))
        is_captured.set()
        self._chunk_begins()
        timed = timed_chunks(chunks, self._stalls, self._machine, self._chunk_begins, self._chunks_ended)
        async with aclosing(chunks), aclosing(timed), aclosing(self._while_space_lasts(timed)) as fitting:
            return await write_snapshot(self._snapshots, meta, header, await joined(system), fitting)

    async def _capture(self, taken: Awaitable[AsyncIterator[bytes]]) -> AsyncIterator[bytes]:
        try:
            async with asyncio.timeout(CAPTURE_SECONDS) as limit:
                chunks: AsyncIterator[bytes] = await self._stalls.watched(taken, self._machine, "snapshot")
        except TimeoutError:
            if not limit.expired():
                raise
            message = f"the state machine has not captured its state within {CAPTURE_SECONDS:.0f} s"
            raise StorageError(message, subject="snapshot", verb="write") from None
        return chunks

    async def _while_space_lasts(self, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Raise ``StorageFull`` before the disk is full, because a log write that failed then would stop the node."""
        kept_bytes = min(LOG_SPACE_BYTES, await self._free_bytes() / 8)
        allowed_bytes = 0.0
        async for chunk in chunks:
            if len(chunk) > allowed_bytes:
                spare_bytes = await self._free_bytes() - kept_bytes
                if len(chunk) > spare_bytes:
                    raise _no_space()
                allowed_bytes = spare_bytes / 2  # the log grows meanwhile
            allowed_bytes -= len(chunk)
            yield chunk
            self.written_bytes = (self.written_bytes or 0) + len(chunk)

    async def _free_bytes(self) -> float:
        """What cannot be measured counts as unlimited."""
        try:
            if (free_bytes := await self._snapshots.free_bytes()) is not None:
                return free_bytes
        except Exception as error:
            self._stalls.errors.failed(self._snapshots, "free_bytes", error, "a snapshot may fill the disk")
        return float("inf")

    def _chunk_begins(self) -> None:
        self.busy = Busy(self._machine, "snapshot", self._stalls.now())

    def _chunks_ended(self) -> None:
        self.busy = None

    @fatal_on_error
    def _build_done(self, task: asyncio.Task[SnapshotMeta]) -> None:
        """Finish a build. The listener is called last, since the engine may start the next build at once."""
        self.task = self.busy = self.written_bytes = None
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if error is not None:
            self._build_failed(error)
        else:
            self.set_published(task.result().last_log_id)
            self._stalls.figures.snapshot.observe(self._stalls.now() - self._began)
            self._built(task.result())

    def set_published(self, last_log_id: LogId | None) -> None:
        if self.error is not None:
            log.warning("the node has a current snapshot again")
        self.published = last_log_id
        self.error = None
        self._pause_seconds = BUILD_RETRY_SECONDS

    def _build_failed(self, error: BaseException) -> None:
        if (isinstance(error, StorageCorrupt) and not self.reports_damage(error)) or not isinstance(error, Exception):
            self._fail(error)
            return
        is_of_storage = isinstance(error, StorageError)
        if self.error is None:
            text = "a snapshot of %s cannot be built, so the log grows until another attempt succeeds: %s"
            log.error(text, self._machine.name, error, exc_info=None if is_of_storage else error)
        self.error = str(error) if is_of_storage else f"{type(error).__name__}, whose traceback is in its log"
        self.failures += 1
        seconds = max(self._pause_seconds, (self._stalls.now() - self._began) / RETRY_SHARE)
        self._pause_seconds = min(2 * self._pause_seconds, BUILD_RETRY_SECONDS_MAX)
        self._pause = asyncio.get_running_loop().call_later(seconds, self._pause_is_over)
        self._built(None)

    @fatal_on_error
    def _pause_is_over(self) -> None:
        self._pause = None
        self._retry()

    def end_pause(self) -> None:
        """Let the next build begin at once, and cancel the call of ``retry``."""
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None


def _end_capture(taken: Awaitable[Any], is_captured: asyncio.Event, _: object) -> None:
    """The build has ended, perhaps before it has begun to await ``taken``."""
    is_captured.set()
    if isinstance(taken, Coroutine):
        taken.close()
    elif asyncio.isfuture(taken):
        taken.cancel()


def _no_space() -> StorageFull:
    return StorageFull("the disk has no space for it", subject="snapshot", verb="write")


async def write_snapshot(
    snapshots: RaftSnapshotStorage,
    meta: SnapshotMeta,
    header: SnapshotHeader,
    system: bytes,
    chunks: AsyncIterator[bytes],
) -> SnapshotMeta:
    """Write a snapshot and make it the node's current one. If that fails, the partial snapshot is discarded."""
    sink = await snapshots.sink(meta.snapshot_id)
    try:
        async for piece in encode_snapshot(header, system, chunks):
            await sink.write(piece)
        return await sink.publish(meta)
    except BaseException:
        await sink.abort()
        raise


async def restore(
    snapshots: RaftSnapshotStorage, machine: RaftStateMachine, system: SystemMachine, stalls: StallDetector
) -> SnapshotMeta | None:
    """Restore the application's state machine and raftkit's system machine from the current snapshot. Returns its
    metadata, or None if there is no snapshot.

    Raises: Fatal, LevelMismatch, StorageCorrupt, or what the machine raises. The system machine is then unchanged.
    """
    source = await snapshots.source()
    if source is None:
        return None
    try:
        reader = await read_snapshot(source.open(0))
        if reader.header.machine != machine.name:
            raise Fatal(
                f"the snapshot holds the state machine {reader.header.machine}, this node runs {machine.name}",
                hint="start every node of a cluster with the same state machine",
            )
        if reader.header.last_log_id != source.meta.last_log_id:
            raise StorageCorrupt(
                f"the snapshot storage returned a snapshot up to {reader.header.last_log_id} as one up to"
                f" {source.meta.last_log_id}",
                subject="snapshot",
                verb="read",
            )
        decoded = SystemMachine()
        try:
            decoded.load(stored := await StoredState.of(reader.system))
            with explaining_a_crash(lambda: source.meta.membership):
                adopt_levels(machine, decoded)
            await stalls.call(machine, "restore_all", source.meta, reader.machine_chunks(), decoded.lazy_records())
        except (StorageCorrupt, DecodeError) as error:
            if reader.has_failed or getattr(error, "subject", "snapshot") != "snapshot":
                raise
            raise _from_other_code(machine, source.meta, error) from error
        system.load(stored)
    finally:
        await source.close()
    return source.meta


def _from_other_code(machine: RaftStateMachine, meta: SnapshotMeta, error: Exception) -> LevelMismatch:
    """A machine gets only bytes that have passed their checksum, so it is no damage if it cannot read them."""
    reason = (error.message if isinstance(error, StorageCorrupt) else str(error)).removeprefix("damaged snapshot: ")
    return LevelMismatch(
        f"the snapshot at index {index_of(meta.last_log_id)} has correct checksums, but this code of {machine.name}"
        f" cannot read it, so newer code has probably written it: {reason}",
        hint=f"start this node with that code; {OTHER_LEVELS_ADVICE}",
    )


def adopt_levels(machine: RaftStateMachine, system: SystemMachine) -> None:
    """Give ``machine`` the levels and the recorded types of ``system``. Raises: LevelMismatch if it lacks them."""
    Levels.of(machine).check(system.level(machine.name))
    if isinstance(machine, EffectMachine):
        machine.check_stored_types(system.stored_types)
        machine.snapshot_types = system.stored_types
        machine.last_effect = system.last_effect
    if isinstance(machine, ClassMachine):
        machine.system_level = system.level(SYSTEM_MACHINE)
    machine.cluster_level = system.level(machine.name)
    machine.cluster_id_base = system.id_base


class _SentSnapshot(SnapshotSource):
    """A snapshot that a transport reads in chunks of at most ``chunk_bytes``. ``taken`` is called with the offset after
    each chunk that the transport has passed on."""

    def __init__(self, source: SnapshotSource, chunk_bytes: int, taken: Callable[[int], None]) -> None:
        self.meta = source.meta
        self._source = source
        self._chunk_bytes = chunk_bytes
        self._taken = taken

    async def open(self, offset: int = 0, chunk_bytes: int = MIB) -> AsyncIterator[bytes]:
        chunks = self._source.open(offset, min(chunk_bytes, self._chunk_bytes))
        try:
            async for chunk in chunks:
                yield chunk
                offset += len(chunk)
                self._taken(offset)
        finally:
            if isinstance(chunks, AsyncGenerator):
                await chunks.aclose()

    async def close(self) -> None:
        await self._source.close()


class SnapshotTransfers:
    """Sends snapshots to peers. Each transfer sends the newest snapshot that is published when it starts."""

    def __init__(
        self,
        *,
        snapshots: RaftSnapshotStorage,
        sent: Callable[[ReplicateSnapshot, LogId | None, InstallSnapshotResponse], None],
        failed: Callable[[BaseException], None],
        unreadable: Callable[[StorageError], None],
        chunk_timeout: float,
        chunk_bytes: int = MIB,
        check_state: Callable[[], None] = lambda: None,
    ) -> None:
        """``check_state`` raises if this node's state must not reach a peer."""
        self._check_state = check_state
        self._snapshots = snapshots
        self._on_sent = sent
        self._unreadable = unreadable
        self._fail = failed
        self._chunk_timeout = chunk_timeout
        self._chunk_bytes = chunk_bytes
        self._tasks: dict[NodeId, asyncio.Task[None]] = {}
        self._all: dict[asyncio.Task[None], None] = {}
        """All tasks, including cancelled ones that have not ended yet."""
        self._timeouts = Counter[NodeId]()
        self.reached: dict[NodeId, tuple[int, int]] = {}
        """How far the transfers to each peer have come: the snapshot's last index and an offset in it. An attempt that
        only repeats bytes does not raise it."""
        self.running: dict[NodeId, tuple[int, int]] = {}
        """The bytes that each running transfer has sent, and the size of its snapshot."""

    def send(self, command: ReplicateSnapshot, stream: ReplicationStream) -> None:
        self.cancel(stream.target)
        task = asyncio.Task(self._send_in_turn(command, stream))
        self._tasks[stream.target] = task
        self._all[task] = None
        task.add_done_callback(lambda done: self._done(done, command, stream))

    async def _send_in_turn(self, command: ReplicateSnapshot, stream: ReplicationStream) -> None:
        """raftkit-http lets the transfers of all groups take turns. After the wait, there may be a newer snapshot."""
        async with getattr(stream.network, "_snapshot_turn", nullcontext)():
            await self._send(command, stream)

    async def _send(self, command: ReplicateSnapshot, stream: ReplicationStream) -> None:
        self._check_state()
        source = await self._snapshots.source()
        if source is None:
            raise StorageCorrupt("the snapshot to send is gone", subject="snapshot", verb="read")
        meta = source.meta
        self.running[stream.target] = 0, meta.size_bytes

        def taken(offset: int) -> None:
            self._check_state()
            if stream.target in self.running:
                self.running[stream.target] = offset, meta.size_bytes
            reached = (index_of(meta.last_log_id), offset)
            self.reached[stream.target] = max(reached, self.reached.get(stream.target, reached))

        source = _SentSnapshot(source, self._chunk_bytes, taken)
        try:
            request = InstallSnapshotRequest(command.vote, source.meta)
            response = await stream.network.install_snapshot(request, source, self._chunk_timeout)
        finally:
            await source.close()
        self.reached.pop(stream.target, None)
        self._timeouts.pop(stream.target, None)
        stream.snapshot_succeeded()
        self._on_sent(command, source.meta.last_log_id, response)

    @fatal_on_error
    def _done(self, task: asyncio.Task[None], command: ReplicateSnapshot, stream: ReplicationStream) -> None:
        self._all.pop(task, None)
        if self._tasks.get(stream.target) is task:
            del self._tasks[stream.target]
            self.running.pop(stream.target, None)
        if task.cancelled():
            return
        error = task.exception()
        if isinstance(error, RPCTimeout):
            self._timeouts[stream.target] += 1
            if (count := self._timeouts[stream.target]) > 1 and count.bit_count() == 1:
                advice = "check that node and the link to it, or raise install_snapshot_timeout_ms"
                log.warning("the snapshot for %s has timed out %d times: %s", stream.target, count, advice)
        if error is not None and is_unreadable(error):
            self._unreadable(error)
            stream.snapshot_failed(command, error)
        elif isinstance(error, StorageError) and not lacks_files(error):
            self._fail(error)
        elif error is not None:
            stream.snapshot_failed(command, error)

    def cancel(self, target: NodeId) -> None:
        task = self._tasks.pop(target, None)
        self.running.pop(target, None)
        if task is not None:
            task.cancel()

    async def close(self, grace: float) -> None:
        """Cancel all transfers and wait up to ``grace`` seconds for their end."""
        for target in list(self._tasks):
            self.cancel(target)
        if self._all:
            await asyncio.wait(list(self._all), timeout=grace)
