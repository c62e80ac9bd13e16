"""Mutants in linearizable reads, leases and leadership transfers."""

from collections.abc import Sequence
from typing import Any

from raftkit_core.engine.commands import Respond
from raftkit_core.engine.engine import Engine
from raftkit_core.engine.handlers import replication
from raftkit_core.engine.handlers.replication import ReplicationHandler
from raftkit_core.engine.handlers.transfer import TransferHandler
from raftkit_core.engine.leader import Leader
from raftkit_core.types.log_id import LogId
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


@mutant("read-without-round", "safety", "engine")
@instead_of(Engine, "handle_read")
def _(self: Engine, request_ids: Sequence[int], by_lease: bool, now: float) -> None:
    """A leader answers reads without confirming its leadership."""
    leader = self._parts.leader
    for request_id in request_ids:
        at = None if leader is None else max(self._parts.state.committed or leader.noop_log_id, leader.noop_log_id)
        self._parts.output.push(Respond(0, request_id, at))


@mutant("read-joins-a-round-under-way", "safety", "engine")
@around(Engine, "handle_read")
def _(original: Original[None], self: Engine, request_ids: Sequence[int], by_lease: bool, now: float) -> None:
    """A read is confirmed by heartbeats that were sent before it arrived."""
    leader = self._parts.leader
    seq = None if leader is None else leader.seq
    if leader is not None:
        leader.seq = max(0, leader.seq - 3)
        held = leader.seq
    original(self, request_ids, by_lease, now)
    if leader is not None and seq is not None:
        leader.seq = max(seq, leader.seq + seq - held)


@mutant("read-round-minus-one", "safety", "engine")
@instead_of(replication, "quorum_value")
def _(configs: Sequence[Sequence[str]], values: Any, default: float) -> float:
    """A read is confirmed by one answer fewer than a majority."""
    lowest: float | None = None
    for config in configs:
        reached = sorted((values.get(voter, default) for voter in config), reverse=True)
        position = reached[max(0, len(config) // 2 - 1)]
        lowest = position if lowest is None or position < lowest else lowest
    return default if lowest is None else lowest


@mutant("read-at-committed-only", "safety", "engine")
@around(Engine, "handle_read")
def _(original: Original[None], self: Engine, request_ids: Sequence[int], by_lease: bool, now: float) -> None:
    """A new leader serves reads at its commit index before its own first entry is committed."""
    leader = self._parts.leader
    if leader is None or self._parts.state.committed is None:
        original(self, request_ids, by_lease, now)
        return
    noop = leader.noop_log_id
    leader.noop_log_id = LogId(self._parts.state.committed.leader_id, 0)
    try:
        original(self, request_ids, by_lease, now)
    finally:
        leader.noop_log_id = noop


@mutant("lease-from-the-answer", "safety", "engine")
def _(patch: Patch) -> None:
    """The read lease begins when answers arrive instead of when the heartbeats were sent."""
    original = ReplicationHandler._count_contact

    def count(self: ReplicationHandler, leader: Any, target: str, seq: int, sent_at: float) -> None:
        original(self, leader, target, seq, sent_at)
        leader.acked_at[target] = max(leader.acked_at[target], self._now)  # type: ignore[attr-defined]

    for name in ("on_append_response", "on_heartbeat_response"):
        method = getattr(ReplicationHandler, name)

        def remember(self: Any, *arguments: Any, method: Any = method) -> None:
            self._now = arguments[-1]
            method(self, *arguments)

        patch.set(ReplicationHandler, name, remember)
    patch.set(ReplicationHandler, "_count_contact", count)


@mutant("lease-without-quorum", "safety", "engine")
@instead_of(Engine, "read_lease_until")
def _(self: Engine, now: float) -> float:
    """A single answer renews the read lease."""
    leader = self._parts.leader
    if leader is None or not leader.reads_by_lease:
        return float("-inf")
    return max(leader.acked_at.values(), default=float("-inf")) + self._parts.config.leader_lease * 0.9


@mutant("lease-for-ever", "safety", "engine")
def _(patch: Patch) -> None:
    """The read lease of a leader never ends."""
    patch.set(
        Engine, "read_lease_until", lambda self, now: float("-inf") if self._parts.leader is None else float("inf")
    )


@mutant("lease-survives-the-transfer", "safety", "engine")
@around(Engine, "handle_transfer_leader")
def _(original: Original[None], self: Engine, to: str | None, request_id: int, now: float) -> None:
    """The read lease stays valid after a leadership transfer has started (openraft issue 1747)."""
    original(self, to, request_id, now)
    if self._parts.leader is not None:
        self._parts.leader.reads_by_lease = True


@mutant(
    "transfer-to-a-lagging-node",
    "liveness",
    "engine",
    equivalent="the target refuses if it lacks entries, and the transfer fails within its deadline. The engine "
    "tests compare the commands",
)
@around(TransferHandler, "ask_if_ready")
def _(original: Original[None], self: TransferHandler, leader: Any) -> None:
    """The target of a leadership transfer is asked to campaign before it has the whole log."""
    transfer = leader.transfer
    entry = None if transfer is None else leader.progress.get(transfer.target)
    if entry is None:
        return
    matching = entry.matching
    entry.matching = self._parts.state.log.last
    try:
        original(self, leader)
    finally:
        entry.matching = matching


@mutant("transfer-never-ends", "liveness", "engine")
def _(patch: Patch) -> None:
    """A leadership transfer without a successor blocks writes for ever."""
    patch.set(TransferHandler, "_go_on", lambda self, leader, transfer, outcome, now: None)


@mutant("drift-forgotten", "safety", "engine")
@instead_of(Engine, "read_lease_until")
def _(self: Engine, now: float) -> float:
    """The read lease ignores clock drift."""
    leader = self._parts.leader
    if leader is None or not leader.reads_by_lease:
        return float("-inf")
    return self._vote.last_quorum_acked(now) + self._parts.config.leader_lease


@mutant(
    "read-answers-lost",
    "liveness",
    "engine",
    equivalent="the next heartbeat confirms the read as well. Without heartbeats a read fails in time with "
    "QuorumNotEnough",
)
@around(Engine, "_tick_reads")
def _(original: Original[None], self: Engine, now: float) -> None:
    """If the answers to a read's heartbeat are lost, it is not sent again."""
    leader = self._parts.leader
    assert leader is not None
    leader.read_round_at = now
    original(self, now)


@mutant("left-out-voters-confirm", "safety", "engine")
@around(ReplicationHandler, "send_read_round")
def _(original: Original[None], self: ReplicationHandler, leader: Leader, now: float) -> None:
    """A voter that a read round leaves out counts as if it had answered."""
    original(self, leader, now)
    for voter in leader.left_out:
        leader.acked_seq[voter] = leader.read_round_seq
