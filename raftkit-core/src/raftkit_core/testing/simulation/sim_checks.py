"""Checks of a simulated cluster: periodic checks of running nodes, comparison of their state machines, and the
linearizability of the recorded client operations.
"""

from typing import Any
from zlib import crc32

import msgspec

from raftkit_core.errors import RaftError
from raftkit_core.kv.codec import KvCodec
from raftkit_core.runtime.inbox import MAX_QUEUED
from raftkit_core.runtime.state_machine_worker import JOBS_KEPT
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.linearizability import DurableWrite, Finding, History, Report, judge
from raftkit_core.testing.linearizability.history import text_of
from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.testing.simulation.script import ANY_NODE
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.types.entry import decode_envelope
from raftkit_core.types.ids import NodeId
from raftkit_core.types.keys import Increment
from raftkit_core.types.kv import KV_MACHINE, Delete, KvCommand
from raftkit_core.types.log_id import index_of

SEARCH_BUDGET = 400_000
"""Limit of search steps for the linearizability of one key."""


def check(sim: SimCluster, history: History) -> dict[str, int]:
    """Run :func:`check_states`, and check that the client operations in ``history`` are linearizable.

    Returns how much each check has covered, without the checks that had nothing to check.

    Raises: InvariantBroken, including when the history is too long for the linearizability search to finish.
    """
    check_states(sim)
    report = judged(sim, history)
    if report.findings:
        raise InvariantBroken(f"{rule_of(report.findings[0])} {report.findings[0]} (seed {sim.seed})")
    if report.undecided:
        keys = ", ".join(report.undecided)
        raise InvariantBroken(f"S21 undecided: the history of {keys} is too long to judge (seed {sim.seed})")
    oracle = sim.oracle
    amounts = {"log": len(oracle.committed)}
    if oracle.diverged is None:
        amounts["results"] = len(oracle.compared_results)
        amounts["states"] = sum(len(nodes) for nodes in oracle.nodes_with_state.values() if len(nodes) > 1)
    amounts["linearizability"] = report.answered
    return {name: amount for name, amount in amounts.items() if amount}


def check_states(sim: SimCluster) -> None:
    """Check the current state of disks and state machines.

    Raises: InvariantBroken if this check, or any earlier one in the simulation, found a violated rule.
    """
    for node_id in sim.ids:
        sim.oracle.check_pointers(node_id)
    for node_id in sim.running:
        life = sim.processes[node_id]
        applied = sim.inside(node_id).applied
        if applied is not None and life.machine.is_at(index_of(applied)):
            sim.oracle.applied(node_id, applied, life.machine.digest())
            sim.oracle.system_applied(node_id, applied, crc32(sim.inside(node_id).system_state))
    sim.require_unbroken()


def judged(sim: SimCluster, history: History, *, first_only: bool = False) -> Report:
    """Check the recorded client operations for linearizability and against the committed log.

    Violations are returned in the report. With ``first_only`` the check stops at the first one.
    """
    return judge(history, durable=final_log(sim), budget=SEARCH_BUDGET, first_only=first_only)


def final_log(sim: SimCluster) -> list[DurableWrite]:
    """Return the committed key-value commands that had an effect.

    Duplicates that a client session filtered out, and writes in a session that had ended, are left out.
    """
    found = []
    reaches = sim.oracle.sessions.reaches
    for index, entry in sorted(sim.oracle.committed.items()):
        if not reaches.get(index, True):
            continue
        write = durable_write(index, entry.payload)
        if write is not None:
            found.append(write)
    return found


def rule_of(finding: Finding) -> str:
    """Return the code of the rule that a finding of the history check violates.

    It is S23 (a write takes effect as reported, and only once) or S21 (linearizability).
    """
    return "S23" if finding.check in ("durability", "sessions") else "S21"


def durable_write(index: int, payload: bytes) -> DurableWrite | None:
    """The key-value command in a committed entry, or None."""
    try:
        envelope = decode_envelope(payload)
        if envelope.machine != KV_MACHINE:
            return None
        command = _CODEC.decode_command(envelope.body)
    except msgspec.MsgspecError, ValueError, RaftError:
        return None
    if not isinstance(command, KvCommand | Increment):
        return None  # histories have only commands for one key; nodes/keys.py checks the others, on keys of their own
    kind: Any = command.__struct_config__.tag
    if isinstance(command, Increment):
        more = {"value": str(command.by)}
    else:
        more = {} if isinstance(command, Delete) else {"value": text_of(command.value)}
    return DurableWrite(
        index=index, kind=kind, key=command.key, session=envelope.session, serial=envelope.serial, **more
    )


_CODEC = KvCodec()


SAMPLE_SECONDS = 0.05
DEADLINE_TOLERANCE_SECONDS = 1.0
"""Seconds that a call may still be pending after its deadline before it violates V10 (every call ends in time)."""
JOBS_BESIDES = 16
"""How far a node's queue of state machine jobs may exceed ``JOBS_KEPT`` before it counts as unbounded (S29).

The margin is for the node's own jobs, such as snapshots.
"""


class PeriodicChecks:
    """Checks running nodes at regular intervals: read leases (S22), queue bounds (S29), session lifetimes (S31),
    divergence alarms (S40) and overdue calls (V10).
    """

    def __init__(self, sim: SimCluster) -> None:
        self.sim = sim
        self._paused_at: dict[NodeId, float] = {}
        """When each node was last seen paused."""

    def run(self) -> None:
        """Check all nodes, and schedule the next check."""
        if self.sim.is_closed:
            return
        self.sim.loop.call_later(SAMPLE_SECONDS, self.run)
        holders = []
        for node_id, life in self.sim.processes.items():
            if life.raft is None:
                continue
            inside, fatal = Inside(life.raft), life.raft.fatal
            engine = inside.engine
            now = self.sim.clock_of(node_id).monotonic()
            if fatal is None and engine.is_leader and now < engine.read_lease_until(now):
                holders.append(node_id)
                self.sim.oracle.sessions.check_deadlines(node_id, inside.overdue_sessions(now))
            self.sim.oracle.sessions.check_applied(index_of(inside.applied), inside.sessions.__contains__)
            # Compare only between batches. During a batch, the lock table may be ahead of the applied index.
            if life.machine.is_at(index_of(inside.applied)):
                self.sim.oracle.sessions.locks.check_table(node_id, index_of(inside.applied), inside.places)
            for alarm in inside.alarms:
                diverged = self.sim.oracle.diverged
                if diverged is None or (alarm.is_minority and diverged not in (alarm.node, ANY_NODE)):
                    self.sim.oracle.breach("S40", node_id, f"says that {alarm}")
            if len(inside.queued) > MAX_QUEUED or inside.machine_jobs > JOBS_KEPT + JOBS_BESIDES:
                self.sim.oracle.breach("S29", node_id, "a queue is longer than its bound")
            if self.sim.is_paused(node_id):
                self._paused_at[node_id] = self.sim.now
            elif fatal is None and self._paused_at.get(node_id, -1.0) < self.sim.now - DEADLINE_TOLERANCE_SECONDS:
                late = inside.overdue(now - DEADLINE_TOLERANCE_SECONDS)
                if late:
                    self.sim.oracle.breach("V10", node_id, f"{late} calls still wait, long after their deadlines")
        self.sim.oracle.leases(holders)
