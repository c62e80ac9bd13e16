"""Sends entries and heartbeats from a leader to its peers.

Each peer has its own stream, so that a slow peer delays no other. A stream sends in order without waiting for
responses; the engine limits the requests in flight, and the stream limits their bytes. The engine numbers its attempts
to replicate to a peer; each attempt is called an epoch. The first failure ends the epoch and is reported once, after a
back-off. Heartbeats are sent separately, so that no append or snapshot delays them.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec

from raftkit_core.engine.commands import Replicate, ReplicateSnapshot, SendHeartbeat
from raftkit_core.errors import NetworkError, PayloadTooLarge, RPCError, RPCTimeout, StorageError
from raftkit_core.network.interface import RaftNetwork
from raftkit_core.network.reply import Reply, failed_reply
from raftkit_core.runtime.callbacks import fatal_on_error
from raftkit_core.runtime.log_writer import LogWriter
from raftkit_core.runtime.peers import PeerCalls, PeerMethod, PeerTable
from raftkit_core.runtime.stalls import StallDetector
from raftkit_core.storage.guard import is_unreadable, lacks_files
from raftkit_core.types.entry import Entries
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.messages import AppendEntriesRequest, AppendEntriesResponse, Busy, HeartbeatRequest, Success

REPLICATION_RETRY_SECONDS = 0.02
"""Minimum pause after a failure, so that a broken connection causes no busy loop."""
HINT_LASTS = 10
"""For how many successful requests a stream keeps its requests small, before it tries larger ones again. Requests are
made smaller if the peer sends an ``entries_hint``, or if several of them were lost."""


LOST_BEFORE_SHRINKING = 2
"""Requests get smaller when more than this many appends in a row are unanswered."""


class Outgoing(msgspec.Struct, frozen=True, gc=False):
    """One append request, with what each stream needs to know when it sends it."""

    period: int
    start: int
    stop: int
    request: AppendEntriesRequest
    last: LogId | None
    last_index: int
    """The index up to which a peer's log matches once the peer has accepted the request."""
    size_bytes: int
    timeout: float
    """The timeout of the request, in seconds."""


class RequestCache:
    """The newest append request, shared by all peers at the same position, so that it is read and encoded once.

    Valid for one leadership: the leader's log only grows, so ``start`` and ``stop`` always mean the same entries.
    """

    def __init__(self) -> None:
        self._newest: Outgoing | None = None

    def find(self, command: Replicate, start: int, stop: int) -> Outgoing | None:
        """Return the newest request if it is what ``command`` needs; else None."""
        newest = self._newest
        if (
            newest is not None
            and newest.start == start
            and newest.stop == stop
            and newest.period == command.period
            and newest.request.leader_commit == command.leader_commit
        ):
            return newest
        return None

    def make(
        self,
        command: Replicate,
        prev: LogId | None,
        start: int,
        stop: int,
        entries: Entries | None,
        lease_ms: int,
        base_timeout: float,
    ) -> Outgoing:
        """Make and remember a request with ``entries``."""
        sent, last, size_bytes = ([], prev, 0) if entries is None else (entries, entries.last, entries.size_bytes)
        request = AppendEntriesRequest(command.vote, prev, sent, command.leader_commit, lease_ms)
        timeout = base_timeout + size_bytes / (1024 * 1024)
        newest = self._newest = Outgoing(
            command.period, start, stop, request, last, index_of(last), size_bytes, timeout
        )
        return newest

    def clear(self) -> None:
        self._newest = None


class ReplicationStream:
    """Replicates to one peer during one leadership."""

    def __init__(
        self,
        *,
        period: int,
        target: NodeId,
        network: RaftNetwork,
        writer: LogWriter,
        peers: PeerTable,
        stalls: StallDetector,
        requests: RequestCache,
        answered: Callable[[Replicate, AppendEntriesResponse], None],
        epoch_failed: Callable[[int, NodeId, int], None],
        failed: Callable[[BaseException], None],
        repairs: Callable[[int, StorageError], bool],
        lease_ms: int,
        max_payload_bytes: int,
        max_bytes_inflight: int,
        base_timeout: float,
    ) -> None:
        """``repairs(index, error)`` is told that the entries from ``index`` on are unreadable, and returns whether the
        node can go on without them."""
        self._repairs = repairs
        self.period = period
        """The number by which the engine identifies the period of leadership that this stream belongs to."""
        self.target = target
        self.network = network
        self._writer = writer
        self._peers = peers
        self._requests = requests
        self._on_response = answered
        self._on_failure = epoch_failed
        self._fail = failed
        self._lease_ms = lease_ms
        self._max_payload_bytes = max_payload_bytes
        self._max_bytes_inflight = max_bytes_inflight
        self._base_timeout = base_timeout
        self._queue: deque[tuple[Replicate, LogId | None]] = deque()
        self._inflight_bytes = 0
        self._append = PeerMethod(network, "append_entries", stalls, failed)
        self._inflight = 0
        self._reading: asyncio.Task[None] | None = None
        self.reading_since: float | None = None
        self._now = stalls.now
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._failed_epoch = -1
        self._backoff: Iterator[float] | None = None
        self._entries_limit = 0
        self._entries_limit_left = 0
        self._lost = 0
        self._closed = False

    # --- sending ----------------------------------------------------------------------------------------------------

    def replicate(self, command: Replicate) -> None:
        """Send the entries of ``command``, in as many requests as their size needs."""
        if self._closed or command.epoch <= self._failed_epoch:
            return
        self._queue.append((command, command.prev_log_id))
        if self._reading is None:
            self._pump()

    def _pump(self) -> None:
        """Send queued commands until the limit of bytes in flight is reached. A failure clears the queue, so every
        queued command is still valid."""
        queue = self._queue
        while queue and self._reading is None:
            if self._inflight_bytes >= self._max_bytes_inflight and self._inflight:
                return  # a response frees capacity and calls this method again
            command, prev = queue[0]
            start = 0 if prev is None else prev.index + 1
            stop = command.last_index + 1
            if self._entries_limit_left and stop > start + self._entries_limit:
                stop = start + self._entries_limit
            outgoing = self._requests.find(command, start, stop)
            if outgoing is None:
                entries = self._writer.tail.read(start, stop, self._max_payload_bytes) if start < stop else None
                if entries is None and start < stop:
                    self.reading_since = self._now()
                    self._reading = asyncio.Task(self._read(command, prev, start, stop))
                    self._reading.add_done_callback(partial(self._read_done, command, start))
                    return
                outgoing = self._requests.make(command, prev, start, stop, entries, self._lease_ms, self._base_timeout)
            self._send(command, outgoing)

    async def _read(self, command: Replicate, prev: LogId | None, start: int, stop: int) -> None:
        entries = await self._writer.read(start, stop, self._max_payload_bytes)
        if self._queue and self._queue[0][0] is command:
            self._send(
                command,
                self._requests.make(command, prev, start, stop, entries, self._lease_ms, self._base_timeout),
            )

    @fatal_on_error
    def _read_done(self, command: Replicate, start: int, task: asyncio.Task[None]) -> None:
        self._reading = None
        self.reading_since = None
        if task.cancelled() or self._closed:
            return
        error = task.exception()
        if isinstance(error, StorageError) and start < self._writer.first_index:
            # The entries were purged during the read. Report a failure, so that the engine sends a snapshot instead.
            # That is unnecessary if the command is no longer queued.
            if self._queue and self._queue[0][0] is command:
                self._fail_epoch(command.epoch, REPLICATION_RETRY_SECONDS)
        elif error is not None and (lacks_files(error) or (is_unreadable(error) and self._repairs(start, error))):
            self._peers.failed(self.target, error)
            self._fail_epoch(command.epoch, self._next_delay())
        elif error is not None:
            self._fail(error)
            return
        self._pump()

    def _send(self, command: Replicate, outgoing: Outgoing) -> None:
        """Send one request; the rest of the command stays at the head of the queue."""
        if command.single or outgoing.last_index >= command.last_index:
            self._queue.popleft()
        else:
            self._queue[0] = (command, outgoing.last)
        self._inflight += 1
        self._inflight_bytes += outgoing.size_bytes
        try:
            reply = self._append.call(outgoing.request, outgoing.timeout)
        except Exception as error:  # a plugin's error must not stop the node
            reply = failed_reply(error)
        reply.then(self._on_reply, (command, outgoing))

    # --- responses ----------------------------------------------------------------------------------------------------

    @fatal_on_error
    def _on_reply(self, reply: Reply[AppendEntriesResponse], sent: tuple[Replicate, Outgoing]) -> None:
        command, outgoing = sent
        self._inflight -= 1
        self._inflight_bytes -= outgoing.size_bytes
        if self._closed:
            return
        response = reply.outcome
        if reply.failed:
            self._append.failed()
            self._on_error(response, command.epoch, len(outgoing.request.entries))
            if self._queue:
                # Send the commands that the engine issued after an earlier failure, and that waited for the capacity
                # that this request has freed.
                self._pump()
            return
        self._append.observe(reply.seconds)
        if isinstance(response, Busy):
            # The peer accepted nothing. Report a failure, so that the engine finds the peer's matching index again and
            # resends from there.
            self._fail_epoch(command.epoch, self._next_delay())
        elif isinstance(response, Success):
            self._backoff = None
            self._lost = 0
            if self._entries_limit_left:
                # Count successful responses instead of sent requests, because after a failure the same requests are
                # sent again.
                self._entries_limit_left -= 1
        if self._peers.last_error:
            self._peers.succeeded(self.target)
        # Report a Busy response too: it shows the engine that the peer is alive, without advancing the peer's matching
        # index.
        self._on_response(command, response)
        if self._queue:
            self._pump()

    def _on_error(self, error: BaseException, epoch: int, count: int) -> None:
        self._peers.failed(self.target, error)
        if isinstance(error, PayloadTooLarge):
            self._entries_limit = max(1, error.entries_hint)
            self._entries_limit_left = HINT_LASTS
            self._fail_epoch(epoch, 0.0)
        elif isinstance(error, NetworkError | RPCTimeout):
            self._shrink(epoch, count)
            self._fail_epoch(epoch, REPLICATION_RETRY_SECONDS)
        else:
            self._fail_epoch(epoch, self._next_delay())

    def _shrink(self, epoch: int, count: int) -> None:
        """Send fewer entries per request after several unanswered requests. The network may be dropping only large
        messages. Or the peer's disk is slow, and each retry waits for another write because it has newer entries."""
        if epoch <= self._failed_epoch or count == 0:
            return
        self._lost += 1
        if self._lost > LOST_BEFORE_SHRINKING and count > 1:
            self._entries_limit = count // 2
            self._entries_limit_left = HINT_LASTS

    def _next_delay(self) -> float:
        if self._backoff is None:
            self._backoff = self.network.backoff()
        return max(REPLICATION_RETRY_SECONDS, next(self._backoff, 0.5))

    def _fail_epoch(self, epoch: int, delay: float) -> None:
        """Give up the replication attempt numbered ``epoch``: drop the queued commands, and tell the engine after
        ``delay`` seconds. Later failures of the same attempt are ignored."""
        if epoch <= self._failed_epoch:
            return
        self._failed_epoch = epoch
        self._queue.clear()
        self._timers[epoch] = asyncio.get_running_loop().call_later(delay, self._report_failure, epoch)

    @fatal_on_error
    def _report_failure(self, epoch: int) -> None:
        del self._timers[epoch]
        self._on_failure(self.period, self.target, epoch)

    # --- snapshots --------------------------------------------------------------------------------------------------

    def snapshot_failed(self, command: ReplicateSnapshot, error: BaseException) -> None:
        """Report a failed snapshot transfer after a back-off. The engine then decides again what to send; a new
        transfer uses the newest snapshot."""
        if self._closed:
            return
        self._peers.failed(self.target, error)
        delay = self._next_delay() if isinstance(error, RPCError) else 0.5
        self._fail_epoch(command.epoch, delay)

    def snapshot_succeeded(self) -> None:
        self._backoff = None
        self._peers.succeeded(self.target)

    # --- cleanup and shutdown -----------------------------------------------------------------------------------------

    def sweep(self, now: float) -> None:
        """Drop calls that the transport should have ended long ago."""
        self._append.sweep(now)

    def close(self) -> None:
        """Stop at once: send and report nothing more. Does not wait for the peer."""
        self._closed = True
        self._queue.clear()
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        if self._reading is not None:
            self._reading.cancel()
        self._append.cancel()


MAX_INFLIGHT = 32
"""Limit of heartbeats in flight to one peer. Further ones are dropped; a later heartbeat replaces them."""


class HeartbeatSender:
    """Sends heartbeats, including those that announce a new commit index or confirm leadership for reads. A failed
    heartbeat is logged and not retried."""

    def __init__(
        self,
        *,
        peers: PeerTable,
        stalls: StallDetector,
        answered: Callable[[SendHeartbeat, NodeId, AppendEntriesResponse], None],
        failed: Callable[[BaseException], None],
        lease_ms: int,
        timeout: float,
    ) -> None:
        self._fail = failed
        self._stalls = stalls
        self._peers = peers
        self._on_response = answered
        self._lease_ms = lease_ms
        self._timeout = timeout
        self._calls: dict[NodeId, PeerCalls] = {}

    def send(self, command: SendHeartbeat, client_of: Callable[[NodeId], RaftNetwork | None]) -> None:
        """Send to every peer of ``command``."""
        if len(self._calls) > len(command.peers):
            peers = dict(command.peers)
            self._calls = {target: calls for target, calls in self._calls.items() if target in peers or calls}
        for target, _ in command.peers:
            self.send_to(target, command, client_of)

    def send_to(
        self, target: NodeId, command: SendHeartbeat, client_of: Callable[[NodeId], RaftNetwork | None]
    ) -> None:
        """Send to one peer of ``command``."""
        client = client_of(target)
        calls = self._calls.get(target)
        if calls is None:
            calls = self._calls[target] = PeerCalls(self._stalls, self._fail)
        if client is None or len(calls) >= MAX_INFLIGHT:
            return
        matching = dict(command.peers)[target]
        reverted = dict(command.reverted).get(target)
        request = HeartbeatRequest(command.vote, matching, command.leader_commit, self._lease_ms, reverted)
        calls.start(client, "heartbeat", request, self._timeout, self._on_reply, (command, target))

    def _on_reply(self, sent: tuple[SendHeartbeat, NodeId], error: BaseException | None, response: Any) -> None:
        command, target = sent
        if error is not None:
            self._peers.failed(target, error)
            return
        self._peers.succeeded(target)
        self._on_response(command, target, response)

    def sweep(self, now: float) -> None:
        """Drop calls that the transport should have ended long ago."""
        for calls in self._calls.values():
            calls.sweep(now)

    def close(self) -> None:
        """Cancel all calls."""
        calls, self._calls = self._calls, {}
        for pending in calls.values():
            pending.cancel()
