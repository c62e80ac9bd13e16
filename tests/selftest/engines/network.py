"""The network between simulated Raft engines. Its connections delay, lose, repeat and reorder messages."""

import random
from collections.abc import Callable
from functools import partial
from typing import Any

from raftkit_core.engine.commands import (
    Replicate,
    ReplicateSnapshot,
    SendHeartbeat,
    SendPreVote,
    SendTransferLeader,
    SendVote,
)
from raftkit_core.engine.engine import Engine
from raftkit_core.runtime.replication import LOST_BEFORE_SHRINKING
from raftkit_core.types.ids import NodeId, RequestId
from raftkit_core.types.log_id import index_of
from raftkit_core.types.messages import (
    AppendEntriesRequest,
    Busy,
    HeartbeatRequest,
    InstallSnapshotRequest,
    Success,
    VoteRequest,
    VoteResponse,
)
from selftest.builders import store_of
from selftest.engines.environment import HarnessEnvironment
from selftest.engines.node import Asked, HarnessNode


class HarnessWires:
    """Connections between nodes. Each request gets one response or one failure."""

    def __init__(self, harness: HarnessEnvironment) -> None:
        self.harness = harness

    def is_cut(self, source: NodeId, target: NodeId) -> bool:
        now = self.harness.now
        return (
            self.harness.mute.get(source, 0.0) > now
            or self.harness.deaf.get(target, 0.0) > now
            or any((source in group) != (target in group) for group, until in self.harness.parted if until > now)
        )

    def call(
        self,
        source: HarnessNode,
        target: NodeId,
        request: Any,
        handle: Callable[[Engine, RequestId, float], None],
        on_response: Callable[[Engine, Any], None],
        on_failure: Callable[[Engine], None] | None = None,
        *,
        is_pre_vote: bool = False,
    ) -> None:
        """Send a request. It may be delayed, lost, or delivered twice."""
        life, done = source.life, [False]
        peer = self.harness.nodes[target]
        wire = self.harness.stream(f"wire {source.id} {target}")

        def conclude(then: Callable[[Engine], None] | None) -> None:
            if done[0] or source.life != life or source.engine is None:
                return
            if source.paused_until > self.harness.now:
                self.harness.after(source.paused_until - self.harness.now, lambda: conclude(then))
                return
            done[0] = True
            if then is not None:
                then(source.engine)
                self.harness.carry_out(source)

        def late(response: Any) -> None:
            if source.life == life and source.engine is not None and source.paused_until <= self.harness.now:
                on_response(source.engine, response)
                self.harness.carry_out(source)

        def arrive() -> None:
            if peer.engine is None or self.is_cut(source.id, target):
                return
            if peer.paused_until > self.harness.now:
                self.harness.after(peer.paused_until - self.harness.now, arrive)
                return
            request_id = self.harness.next_request_id()
            peer.requests[request_id] = Asked(
                request, reply, self.harness.clock(peer), self.harness.now, peer.held, peer.engine.vote, is_pre_vote
            )
            handle(peer.engine, request_id, self.harness.clock(peer))
            self.harness.carry_out(peer)

        def reply(response: Any) -> None:
            if wire.random() < self.harness.faults.loss or self.is_cut(target, source.id):
                if isinstance(response, Success) and isinstance(request, AppendEntriesRequest) and request.entries:
                    self.harness.seen["answer lost after a durable write"] += 1
                return
            if wire.random() < self.harness.faults.late_answer and not isinstance(response, BaseException):
                self.harness.seen["answer after its caller gave up"] += 1
                self.harness.after(wire.uniform(0.4, 3.0), lambda: late(response))
            if isinstance(response, BaseException):
                self.harness.after(self._delay(wire), lambda: conclude(on_failure))
            else:
                self.harness.after(self._delay(wire), lambda: conclude(lambda engine: on_response(engine, response)))

        is_lost, is_repeated = wire.random() < self.harness.faults.loss, wire.random() < self.harness.faults.repeat
        is_large = isinstance(request, InstallSnapshotRequest) or bool(getattr(request, "entries", None))
        if not is_lost and (source.sends_entries or not is_large):
            self.harness.after(self._delay(wire), arrive)
        if is_repeated:
            self.harness.seen["message repeated"] += 1
            self.harness.after(5 * self._delay(wire), arrive)
        timeout = self.harness.call_timeout
        if isinstance(request, VoteRequest) and source.write_seconds and source.engine is not None:
            timeout *= source.engine.backoff_factor  # as a node does, because a grant may wait for two slow writes
        self.harness.after(timeout, lambda: conclude(on_failure))

    def _delay(self, wire: random.Random) -> float:
        return 0.001 + wire.random() ** 3 * self.harness.faults.delay


MAX_ENTRIES = 6
"""The most log entries in one request. If the engine replicates more at once, several requests are sent."""


class HarnessRequests:
    """Sends the requests that an engine's commands ask for, and passes the responses back to the engine."""

    def __init__(self, harness: HarnessEnvironment) -> None:
        self.harness = harness
        self._wires = HarnessWires(harness)

    def send_vote(self, each: HarnessNode, command: SendVote | SendPreVote) -> None:
        is_pre_vote = isinstance(command, SendPreVote)
        store_id = store_of(each.id)
        for target in command.targets:

            def handle(peer: Engine, request_id: RequestId, now: float) -> None:
                ask = peer.handle_pre_vote if is_pre_vote else peer.handle_vote
                ask(command.request, store_id, request_id, now)

            def on_response(me: Engine, response: VoteResponse, target: NodeId = target) -> None:
                tell = me.on_pre_vote_response if is_pre_vote else me.on_vote_response
                tell(command.request.vote, target, response, self.harness.clock(each))

            self._wires.call(each, target, command.request, handle, on_response, is_pre_vote=is_pre_vote)

    def heartbeat(self, each: HarnessNode, command: SendHeartbeat) -> None:
        lease_ms = self.harness.config.leader_lease_ms
        for target, matching in command.peers:
            request = HeartbeatRequest(command.vote, matching, command.leader_commit, lease_ms)

            def handle(peer: Engine, request_id: RequestId, now: float, request: HeartbeatRequest = request) -> None:
                peer.handle_heartbeat(request, request_id, now)

            def on_response(me: Engine, response: Any, target: NodeId = target) -> None:
                me.on_heartbeat_response(
                    command.period, target, command.seq, command.sent_at, response, self.harness.clock(each)
                )

            self._wires.call(each, target, request, handle, on_response)

    def replicate(self, each: HarnessNode, command: Replicate) -> None:
        """Send the entries of a command in small requests, all at once. They may arrive in any order."""
        prev, start = command.prev_log_id, index_of(command.prev_log_id) + 1
        failed = each.failed_appends[command.target]
        limit = MAX_ENTRIES
        if len(failed) > LOST_BEFORE_SHRINKING and self.harness.nodes[command.target].write_seconds:
            # Halve the request, as a node does. Otherwise each retry has newer entries, and waits for two slow writes.
            limit = max(1, next(reversed(failed.values())) // 2)
        count = min(limit, command.last_index + 1 - start)

        def on_failure(me: Engine) -> None:
            if count:
                failed.setdefault(command.epoch, count)
            me.on_replication_failed(command.period, command.target, command.epoch, self.harness.clock(each))

        while True:
            stop = min(command.last_index + 1, start + limit)
            entries = [each.log[index] for index in range(start, stop) if index in each.log]
            if len(entries) < stop - start:
                self.harness.seen["entries purged before they were sent"] += 1
                self.harness.after(0.02, partial(self._fail_later, each, each.life, on_failure))
                return
            request = AppendEntriesRequest(
                command.vote, prev, entries, command.leader_commit, self.harness.config.leader_lease_ms
            )

            def handle(
                peer: Engine, request_id: RequestId, now: float, request: AppendEntriesRequest = request
            ) -> None:
                peer.handle_append_entries(request, request_id, now)

            def on_response(me: Engine, response: Any) -> None:
                me.on_replication_progress(
                    command.period,
                    command.target,
                    command.epoch,
                    command.seq,
                    command.sent_at,
                    response,
                    self.harness.clock(each),
                )
                if isinstance(response, Success):
                    failed.clear()
                elif isinstance(response, Busy):
                    self.harness.after(0.05, partial(self._fail_later, each, each.life, on_failure))

            self._wires.call(each, command.target, request, handle, on_response, on_failure)
            if command.single or stop > command.last_index:
                return
            prev, start = entries[-1].log_id, stop

    def _fail_later(self, each: HarnessNode, life: int, on_failure: Callable[[Engine], None]) -> None:
        if each.life == life and each.engine is not None:
            on_failure(each.engine)
            self.harness.carry_out(each)

    def replicate_snapshot(self, each: HarnessNode, command: ReplicateSnapshot) -> None:
        meta = each.disk.snapshot
        assert meta is not None
        request = InstallSnapshotRequest(command.vote, meta)
        self._wires.call(
            each,
            command.target,
            request,
            lambda peer, request_id, now: peer.handle_install_snapshot(request, request_id, now),
            lambda me, response: me.on_snapshot_sent(
                command.period,
                command.target,
                command.epoch,
                command.seq,
                command.sent_at,
                meta.last_log_id,
                response,
                self.harness.clock(each),
            ),
            lambda me: me.on_replication_failed(
                command.period, command.target, command.epoch, self.harness.clock(each)
            ),
        )

    def transfer_leader(self, each: HarnessNode, command: SendTransferLeader) -> None:
        self._wires.call(
            each,
            command.target,
            command.request,
            lambda peer, rid, now: peer.handle_transfer_request(command.request, rid, now),
            lambda me, response: me.on_transfer_response(
                command.period, command.target, response, self.harness.clock(each)
            ),
            lambda me: me.on_transfer_response(command.period, command.target, None, self.harness.clock(each)),
        )
