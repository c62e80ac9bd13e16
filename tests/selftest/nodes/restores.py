"""The operator who saves backups of a simulated cluster and restores them, with a fault at some step of the restore.

A restore takes every key back, which no register does. So clients use other keys after each one, and the usual rules
judge the history of each key up to the next restore.
"""

import asyncio
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

from msgspec.structs import replace

from raftkit_core.admin.restore import Restore
from raftkit_core.errors import OutcomeUnknown, RaftError, Unreachable
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.services.locks import service as locks
from raftkit_core.storage.snapshot_format import read_snapshot
from raftkit_core.system.machine import SystemMachine
from raftkit_core.testing.linearizability import Operation, Report, judge
from raftkit_core.testing.simulation.faults import FaultPlayer
from raftkit_core.testing.simulation.script import RuntimeAction, RuntimeActionKind
from raftkit_core.testing.simulation.sim_checks import SEARCH_BUDGET, final_log
from raftkit_core.testing.simulation.simulation import Simulation
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.operations import RestoreResult

RESTORE_SECONDS = 8.0
AMBUSH_SECONDS = 3.0
LOCK_PAUSE_SECONDS = 0.2
"""The usual pause after a restore would hide whether the locks from before it stay taken."""
_FAULTS: tuple[RuntimeActionKind, ...] = (
    "crash", "crash", "power_loss", "isolate", "depose", "deafen", "pause", "transfer", "elect", "wipe", "hang_disk",
    "failing_disk",
)  # fmt: skip


class SimRestores:
    plays = frozenset({"save", "restore", "wipe"})

    def __init__(self, sim: Simulation, player: FaultPlayer) -> None:
        self._sim, self._player = sim, player
        self._backups: list[bytes] = []
        self._plans: dict[int, RestoreResult] = {}
        self._open: set[int] = set()
        """The indexes of the restores that may have begun, and whose caller has no final answer."""
        self._ends: list[tuple[float, int]] = []
        """The time and the index of each restore that has taken effect."""
        self._replaced: dict[NodeId, LogId | None] = {}
        """What each node had applied when it last began to load a backup."""
        self._voters: dict[int, tuple[NodeId, ...]] = {}
        self._uploads = 0
        sim.oracle.on_stored = self._stored

    @contextmanager
    def short_pause(self) -> Iterator[None]:
        usual, vars(locks)["SESSION_SECONDS"] = vars(locks)["SESSION_SECONDS"], LOCK_PAUSE_SECONDS
        try:
            yield
        finally:
            vars(locks)["SESSION_SECONDS"] = usual

    def key_of(self, key: str) -> str:
        return f"{len(self._ends)}/{key}"

    def do(self, action: RuntimeAction) -> None:
        if action.kind == "save":
            self._player.spawn(self._save(), "operator: save")
        elif action.kind == "restore":
            self._player.spawn(self._restore(Random(action.pick)), "operator: restore")
        elif action.kind != "wipe" or not self._is_needed(self._player._node(action)):
            self._player.do(action)

    def _is_needed(self, node: NodeId) -> bool:
        """Whether the cluster may need ``recover`` if ``node`` loses its disk now."""
        sim = self._sim
        is_restoring = any(self._plans[index].leader == node for index in self._open)
        return is_restoring or any(
            (node,) in sim.oracle._last_membership(sim.disk(each))[1].configs for each in sim.ids
        )

    async def _save(self) -> None:
        if (leader := self._sim.leader_now()) is not None:
            self._sim.raft(leader).trigger().snapshot()
            await asyncio.sleep(0.3)
            if (snapshot := self._sim.disk(leader).snapshot) is not None:
                self._backups.append(bytes(snapshot[1]))

    async def _restore(self, random: Random) -> None:
        sim = self._sim
        if not self._backups:
            await self._save()
        if not self._backups or (leader := sim.leader_now()) is None:
            return

        async def send(step: Any, timeout: float) -> Any:
            members = [node for node in sim.running if node in sim.effective(node).membership.nodes]
            if not (members := [node for node in members if node not in self._player.lost]):
                raise Unreachable("every node is down", outcome="not_applied", retryable=True)
            try:
                return await sim.raft(random.choice(members)).call(step, timeout=min(timeout, 1.5))
            except RaftError as error:
                error.retryable |= error.code in ("FATAL", "STOPPED")  # a client would ask another node
                raise

        self._uploads += 1
        backup, restore = random.choice(self._backups), Restore(send, RESTORE_SECONDS, f"upload {self._uploads}")
        down = [node for node in sim.effective(leader).membership.nodes if node not in sim.running]
        with tempfile.TemporaryDirectory() as folder, suppress(RaftError):
            (file := Path(folder, "backup")).write_bytes(backup)
            async with restore.checked(file, None, [*down, *self._player.lost]) as plan:
                sim.oracle.states[plan.index] = await _digest_of(backup)
                await self._run(restore, plan, random)

    async def _run(self, restore: Restore, plan: RestoreResult, random: Random) -> None:
        sim = self._sim
        self._plans[plan.index] = plan
        self._open.add(plan.index)
        self._note_load(plan.leader)
        if random.random() < 0.75:
            self._player.spawn(self._ambush(plan, random), "fault in a restore")
        try:
            await restore.run(plan)
        except OutcomeUnknown:
            sim.trace.seen("restore.unknown")
            return
        except RaftError as error:
            sim.trace.seen("restore.refused")
            if plan.index in sim.oracle.restores:
                sim.oracle.breach("S90", plan.leader, f"has stored the restore, and its caller is told: {error}")
        else:
            sim.trace.seen("restore.done")
            holders = {node for (node, _), index in sim.oracle.said.items() if index >= plan.index} | {plan.leader}
            voters = self._voters.get(plan.index, ())
            if 2 * len(holders.intersection(voters)) <= len(voters) or not voters:
                sim.oracle.breach("S90", plan.leader, f"the restore {plan.index} is done, but no majority has it")
        self._open.discard(plan.index)

    def _note_load(self, node: NodeId) -> None:
        if not self._sim.is_up(node):
            return
        watched, inside = self._sim.processes[node].machine, self._sim.inside(node)
        watched.on_restore = lambda: self._replaced.update({node: inside.applied})

    def _stored(self, node: NodeId, last: LogId) -> None:
        oracle = self._sim.oracle
        if last.index not in self._plans or last.index in oracle.restores:
            return
        if last.index not in self._open or node != self._plans[last.index].leader:
            return oracle.breach("S90", node, f"stores the restore {last}, which was refused or is another node's")
        applied = self._replaced[node]
        assert applied is not None, "a leader has applied its first entry"
        self._voters[last.index] = oracle._last_membership(self._sim.disk(node))[1].configs[-1]
        self._ends.append((self._sim.now, last.index))
        return oracle.restored(node, last, applied)

    async def _ambush(self, plan: RestoreResult, random: Random) -> None:
        sim, leader = self._sim, plan.leader
        others = [node for node in plan.nodes if node != leader]

        def has_it(node: NodeId) -> bool:
            return index_of(sim.disk(node).snapshot_last) >= plan.index

        steps: dict[str, Callable[[], bool]] = {
            "pinning": lambda: sim.effective(leader).membership.is_joint,
            "loading": lambda: sim.is_up(leader) and sim.inside(leader).engine.is_installing,
            "loaded": lambda: sim.is_up(leader) and sim.processes[leader].machine.index == plan.index,
            "stored": lambda: has_it(leader),
            "copied": lambda: any(map(has_it, others)),
        }
        step, until = random.choice(list(steps)), sim.now + AMBUSH_SECONDS
        while not steps[step]():
            if sim.now >= until:
                return
            await asyncio.sleep(0.0005 + (sim.now - until + AMBUSH_SECONDS) / 50)
        victim = random.choice(others) if others and random.random() < 0.25 else leader
        sim.trace.seen(f"restore.fault_when_{step}")
        self.do(RuntimeAction(0, random.choice(_FAULTS), victim, random.uniform(0.1, 3.0), random.randrange(1 << 30)))

    def judged(self) -> Report:
        """As ``Simulation.judged``, without what has happened to a key after the restore that ended its use."""

        def end_of(key: str) -> tuple[float, float]:
            count, slash, _ = key.partition("/")
            return self._ends[int(count)] if slash and int(count) < len(self._ends) else (float("inf"), float("inf"))

        def counts(operation: Operation) -> bool:
            at, index = end_of(operation.key)
            if operation.returned < at or operation.outcome in ("failed", "unknown"):
                return True
            return operation.kind != "get" and isinstance(operation.revision, int) and operation.revision < index

        operations = list(filter(counts, self._sim.history.operations))
        durable = [write for write in final_log(self._sim) if write.index < end_of(write.key)[1]]
        return judge(operations, durable=durable, budget=SEARCH_BUDGET, first_only=True)

    def with_key(self, action: RuntimeAction) -> RuntimeAction:
        return action if action.kind == "lock" else replace(action, key=self.key_of(action.key))


async def _digest_of(backup: bytes) -> str:
    async def pieces() -> Any:
        yield backup

    reader, machine, system = await read_snapshot(pieces()), KvStateMachine(), SystemMachine()
    system.restore(reader.system)
    machine.cluster_level = system.level(machine.name)
    await machine.restore(reader.header.meta(size_bytes=0, sha256=""), reader.machine_chunks())
    return str(machine.digest())
