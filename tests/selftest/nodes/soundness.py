"""Runs autopilot while nodes compute wrong results, have their data changed, run out of space, or hang.

The test oracle knows which states are wrong, because it looks into the state machines. It does not use the nodes'
verdicts.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from math import inf
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from raftkit_core.kv.codec import KvCodec
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.wire import Kind
from raftkit_core.services.health.space import Disk
from raftkit_core.state_machine.interface import ApplyBatch, RaftStateMachine
from raftkit_core.system.commands import SetFoundWrong, decode_system_command
from raftkit_core.system.machine import SYSTEM_MACHINE
from raftkit_core.testing.simulation.script import ANY_NODE, RuntimeAction
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.testing.simulation.sim_disk import SimDisk
from raftkit_core.testing.simulation.sim_operator import SimOperator
from raftkit_core.types.entry import NORMAL, Entry, decode_envelope
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Put, Transaction
from raftkit_core.types.log_id import index_of
from raftkit_core.types.membership import StoredMembership
from selftest.nodes.autopilot import AutopilotJudge, SimAutopilot, is_intact
from selftest.nodes.durable_machines import DurableKv

NOTICE_SECONDS = 6.0
"""Seconds within which the leader must know that a member hangs or is full."""
CANARY_SECONDS = 1.5
"""Seconds between two *canaries*: transactions that a node with the wrong setting refuses."""
DISK_BYTES = 2**40
TAMPERED = b"tampered"


class SimSoundness(SimAutopilot):
    """Adds the actions ``misconfigure``, ``mend``, ``tamper`` and ``fill_disk`` to those of autopilot."""

    judge: SoundnessJudge

    def __init__(self, sim: SimCluster, operator: SimOperator, *, is_durable: bool) -> None:
        super().__init__(sim, operator)
        self.judge = SoundnessJudge(sim)
        self._is_durable = is_durable
        spares = sim.ids[len(sim.voters) :]
        self._misconfigured = {node for node in spares if self._random.random() < 0.4}
        self.judge.full = {node: None for node in spares if self._random.random() < 0.25}
        self.plays |= {
            "misconfigure": partial(self._configure, is_wrong=True),
            "mend": partial(self._configure, is_wrong=False),
            "tamper": self._tamper,
            "fill_disk": self._fill_disk,
        }

    def prepare(self) -> None:
        self._sim.oracle.diverged = ANY_NODE
        self._sim.processes.releases = {node: partial(self._machine, node) for node in self._sim.ids}
        super().prepare()

    def _machine(self, node: NodeId, disk: SimDisk) -> RaftStateMachine:
        machine: Any = DurableKv(disk) if self._is_durable else KvStateMachine()
        if node in self._misconfigured:
            machine.apply = partial(_refuse_canaries, machine.apply)
        self.judge.started(node, is_misconfigured=node in self._misconfigured)
        return machine  # type: ignore[no-any-return]

    async def begin(self) -> None:
        await self._write_canary(0)
        self._operator.spawn(self._write_canaries(), "canaries")
        await super().begin()

    async def _write_canaries(self) -> None:
        for number in count(1):
            await asyncio.sleep(CANARY_SECONDS)
            await self._write_canary(number)

    async def _write_canary(self, number: int) -> None:
        if (leader := self._sim.leader_now()) is not None:
            await self._call(leader, lambda raft: raft.kv_transaction([Put(f"canary/{number}", b"")], timeout=1))

    # --- actions ------------------------------------------------------------------------------------------------------

    async def _configure(self, node: NodeId, action: RuntimeAction, *, is_wrong: bool) -> None:
        if not is_wrong and self._misconfigured:
            node = sorted(self._misconfigured)[action.pick % len(self._misconfigured)]
        (self._misconfigured.add if is_wrong else self._misconfigured.discard)(node)
        if node in self._sim.processes:
            self._sim.crash(node)
        await self._operator.start(node)

    async def _tamper(self, node: NodeId, action: RuntimeAction) -> None:
        records = _records(self._sim, node) if node in self._sim.running else {}
        if "canary/0" in records:
            records["canary/0"] = replace(records["canary/0"], value=TAMPERED)
            self.judge.look()

    async def _fill_disk(self, node: NodeId, action: RuntimeAction) -> None:
        self.judge.full[node] = None
        try:
            await asyncio.sleep(2 * action.for_s)
        finally:
            self.judge.full.pop(node, None)

    # --- after the faults ---------------------------------------------------------------------------------------------

    @property
    def can_recover(self) -> bool:
        """Whether a majority of the voters has the right state. Otherwise a person must choose one."""
        sim, judge = self._sim, self.judge
        members = judge.membership().membership
        sound = (node for node in members.nodes if is_intact(sim, members, node) and node not in judge.wrong)
        return not self.is_beyond_repair and members.is_quorum(sound)

    @property
    def is_beyond_repair(self) -> bool:
        """Whether a wrong state has reached most voters unnoticed. That can happen even after the faults have ended,
        because a leader that was not yet found wrong still sends its snapshot."""
        return self.judge.was_outvoted

    async def check_ending(self) -> None:
        """V50, while an operator fixes the settings and replaces the data of wrong nodes, one after the other."""
        self._misconfigured.clear()
        self.judge.full.clear()
        replacing = asyncio.ensure_future(self._replace_wrong_data())
        try:
            await super().check_ending()
        finally:
            replacing.cancel()
            await asyncio.wait([replacing])

    async def _replace_wrong_data(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            for node in sorted(self.judge.wrong):
                if self._may_lose(node):
                    self._sim.wipe(node)
                    await self._operator.start(node)

    def _lack(self) -> str | None:
        alarms = [alarm for node in self._sim.running for alarm in self._sim.inside(node).alarms]
        return super()._lack() or (f"{self.judge.wrong} are wrong: {alarms}" if self.judge.wrong or alarms else None)


def _refuse_canaries(apply: Callable[[Any], Sequence[Any]], batch: ApplyBatch) -> Sequence[Any]:
    def refused(command: Any) -> Any:
        return Transaction([Put("none", b"", 1)]) if isinstance(command, Transaction) else command

    entries = [replace(entry, command=refused(entry.command)) for entry in batch.entries]
    rest = {"membership": batch.membership, "last_log_id": batch.last_log_id, "seal": batch.seal}
    return apply(SimpleNamespace(entries=entries, **rest))


def _records(sim: SimCluster, node: NodeId) -> Any:
    return sim.machine(node)._contents.by_key  # type: ignore[attr-defined]


class SoundnessJudge(AutopilotJudge):
    """Checks rules S77 to S79 besides those of autopilot."""

    def __init__(self, sim: SimCluster) -> None:
        super().__init__(sim)
        self.full: dict[NodeId, float | None] = {}
        """The nodes that have no disk space, each with the time at which its process first measured that."""
        self.wrong: dict[NodeId, float] = {}
        """The nodes whose state was wrong when they last ran, each with the first entry that it has got wrong."""
        self.was_outvoted = False
        """Whether most voters were wrong at some time, and one of them not known to be. No check can help then."""
        self._wrong_at: dict[NodeId, float] = {}
        self._started_at: dict[NodeId, float] = {}
        self._ever_wrong: set[str | None] = set()
        self._well_configured: set[tuple[NodeId, str | None]] = set()
        self._misconfigured: set[NodeId] = set()
        self._canaries: dict[str, int] = {}
        self._committed_at: list[tuple[float, int]] = []
        self._found_wrong: dict[str | None, int] = {}
        """For each store that the committed log records as wrong, the index of the entry that first did."""
        self._knows_at: dict[NodeId, float] = {}
        """For each running node on that record, when it had applied that entry."""

    def started(self, node: NodeId, *, is_misconfigured: bool) -> None:
        (self._misconfigured.add if is_misconfigured else self._misconfigured.discard)(node)
        self._started_at[node] = self._sim.now
        self._knows_at.pop(node, None)
        if node in self.full:
            self.full[node] = None

    def _store(self, node: NodeId) -> str | None:
        identity = self._sim.disk(node).identity
        return None if identity is None else identity.store_id

    def _follow(self) -> None:
        super()._follow()
        if not self._sim.is_closed:
            self._committed_at.append((self._sim.now, self._judged_index))
            self.look()

    def look(self) -> None:
        """Find out which states are wrong, and check S79."""
        sim, members = self._sim, self.membership().membership
        self.wrong = {node: at for node, at in self.wrong.items() if self._store(node) in self._ever_wrong}
        for node in sim.running:
            self._look_into(node)
        wrong = {node for node in self.wrong if node in members.nodes and is_intact(sim, members, node)}
        unknown = {node for node in wrong if self._store(node) not in self._found_wrong}
        for voters in (
            *members.configs,
            *(each for node in sim.running for each in sim.effective(node).membership.configs),
        ):
            self.was_outvoted |= 2 * len(wrong.intersection(voters)) > len(voters) and not unknown.isdisjoint(voters)
        for node in sim.running:
            for alarm in sim.inside(node).alarms:
                self._check_alarm(node, alarm.node, is_minority=alarm.is_minority)

    def _look_into(self, node: NodeId) -> None:
        sim, store_id = self._sim, self._store(node)
        records, applied = _records(sim, node), index_of(sim.inside(node).applied)
        errors: list[float] = [
            index for key, index in self._canaries.items() if index <= applied and key not in records
        ]
        if "canary/0" in records and records["canary/0"].value == TAMPERED:
            errors.append(inf)
        if errors:
            self.wrong[node], self._wrong_at[node] = min(errors), sim.now
            self._ever_wrong.add(store_id)
        elif applied >= min(self.wrong.get(node, 0), self._canaries.get("canary/0", 0)):
            self.wrong.pop(node, None)
        if node not in self._misconfigured:
            self._well_configured.add((node, store_id))
        if self._found_wrong.get(store_id, inf) <= applied:
            self._knows_at.setdefault(node, sim.now)
        else:
            self._knows_at.pop(node, None)
        space: Any = sim.raft(node)._services.space
        space._measure_disk = partial(self._measure_disk, node)

    async def _measure_disk(self, node: NodeId) -> Disk:
        if node not in self.full:
            return Disk(DISK_BYTES, DISK_BYTES)
        self.full[node] = self.full[node] or self._sim.now
        return Disk(0, DISK_BYTES)

    def _check_alarm(self, node: NodeId, named: NodeId, *, is_minority: bool) -> None:
        sim = self._sim
        if not self._ever_wrong:
            sim.oracle.breach("S40", node, f"has an alarm about {named}, but no state was ever wrong")
        if not is_minority:
            return
        sim.trace.seen("soundness.found_wrong")
        # The node that has the alarm may not know yet that the member has a new store.
        known = sim.effective(node).membership.nodes.get(named)
        is_right = known is not None and known.store_id not in self._ever_wrong
        if is_right and self._wrong_at.get(named, -inf) < sim.now - NOTICE_SECONDS and not self.was_outvoted:
            sim.oracle.breach("S79", node, f"says that {named} differs from the majority, but that store is right")

    def _committed(self, entry: Entry) -> None:
        super()._committed(entry)
        if entry.kind != NORMAL:
            return
        envelope = decode_envelope(entry.payload)
        decode = decode_system_command if envelope.machine == SYSTEM_MACHINE else KvCodec().decode_command
        command = decode(envelope.body)
        if isinstance(command, Transaction):
            self._canaries.setdefault(command.commands[0].key, entry.index)
        elif isinstance(command, SetFoundWrong):
            before = self._found_wrong
            self._found_wrong = {store_id: before.get(store_id, entry.index) for store_id, _ in command.alarms}
            self._sim.trace.seen("soundness.cleared" if before.keys() - self._found_wrong else "soundness.recorded")

    def asks(self, src: NodeId, dst: NodeId, kind: Kind, message: Any) -> None:
        super().asks(src, dst, kind, message)
        if kind is Kind.INSTALL_SNAPSHOT and self._knows_at.get(src, self._sim.now) < self._sim.now:
            self._sim.oracle.breach("S78", src, f"sends a snapshot to {dst}, although it was found wrong")

    def _proposed(self, leader: NodeId, stored: StoredMembership) -> None:
        super()._proposed(leader, stored)
        sim = self._sim
        if leader not in sim.running or not sim.inside(leader).engine.is_leader or not stored.membership.is_joint:
            return
        if stored.log_id is None or stored.log_id.leader_id != sim.inside(leader).engine.vote.leader_id:
            return
        old, new = stored.membership.configs
        for node in sorted({*new} - {*old}):
            sim.trace.seen("soundness.promoted")
            if (flaw := self._known_flaw(leader, node, stored.membership.nodes[node].store_id)) is not None:
                sim.oracle.breach("S77", leader, f"promotes {node}, which {flaw}")

    def _known_flaw(self, leader: NodeId, node: NodeId, store_id: str | None) -> str | None:
        """A flaw of ``node`` that the leader has had time to find."""
        sim, long_ago = self._sim, self._sim.now - NOTICE_SECONDS
        if store_id in self._found_wrong:
            return "was found wrong"
        if (
            store_id == self._store(node)
            and (node, store_id) not in self._well_configured
            and self.wrong.get(node, inf) < self._admitted_at.get(store_id, 0)
            and self._ever_wrong.isdisjoint(map(self._store, sim.effective(leader).membership.configs[0]))
        ):
            return "has been wrong since its admission"
        if (self.full.get(node) or sim.now) < long_ago and sim.raft(leader)._core.write_limit.refusal is None:
            return "has no disk space"
        due = max((index for at, index in self._committed_at if at < long_ago), default=-1)
        if node in sim.running and self._started_at[node] < long_ago and index_of(sim.inside(node).applied) < due:
            return f"has not applied {due}"
        return None
