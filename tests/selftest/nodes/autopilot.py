"""Runs a simulated cluster under autopilot, without an operator, and checks what autopilot does.

The test oracle uses the committed log, the disks and the wire. It shares no code with the planner.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from itertools import combinations
from random import Random
from typing import Any

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import RaftError
from raftkit_core.network.wire import Kind
from raftkit_core.node.raft import Raft
from raftkit_core.system.commands import SetPolicy, decode_system_command
from raftkit_core.system.machine import SYSTEM_MACHINE
from raftkit_core.testing.simulation.script import LEADER, RuntimeAction
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.testing.simulation.sim_disk import SimDisk
from raftkit_core.testing.simulation.sim_operator import SimOperator
from raftkit_core.types.autopilot import AutopilotPolicy
from raftkit_core.types.entry import MEMBERSHIP, NORMAL, Entry, decode_envelope, decode_membership
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import Membership, StoredMembership

MEMBERSHIP_SAMPLE_SECONDS = 0.1
GOAL_SECONDS = 40.0
"""Seconds after the faults within which autopilot must have reached its goal (rule V50)."""
STABLE_MEMBERSHIP_SECONDS = 2.0
"""Seconds for which the membership must then stay the same. That is longer than any simulated ``stable_after_ms``."""


class SimAutopilot:
    """Starts every node with ``join``, plays the actions in ``plays``, and checks rule V50."""

    def __init__(self, sim: SimCluster, operator: SimOperator) -> None:
        self._sim = sim
        self._operator = operator
        self._random = random = sim.stream("autopilot")
        zones = random.choice(("a", "ab", "abc", "abc"))
        self._tags = {node: {"zone": random.choice(zones)} for node in sim.ids}
        if len(sim.ids) > len(sim.voters) and random.random() < 0.2:
            self._tags[sim.ids[-1]]["vote"] = "never"
        self.judge = AutopilotJudge(sim)
        self.plays: dict[str, Callable[[NodeId, RuntimeAction], Coroutine[Any, Any, None]]] = {
            "lose_disk": self._lose_disk,
            "leave": self._leave,
            "flap_node": self._flap,
            "set_policy": self._change_policy,
        }

    def prepare(self) -> None:
        """Give all nodes one seed name, which resolves to all of them. Call this before they start."""
        sim = self._sim
        sim.hub.names["seed"] = list(sim.ids)
        sim.processes.joining = {node: ([sim.address("seed").peer], tags) for node, tags in self._tags.items()}
        self.judge.attach()

    async def begin(self) -> None:
        """Turn autopilot on, and give it a moment: the faults may begin while nodes are still joining."""
        await self._set(await self._sim.eventually(self._sim.leader_now, "a leader"), self._policy(self._random))
        await asyncio.sleep(self._random.choice((0.0, 2.0, 2.0)))

    # --- actions ------------------------------------------------------------------------------------------------------

    def do(self, action: RuntimeAction) -> None:
        sim = self._sim
        node = action.node if action.node != LEADER else sim.leader_now() or sim.ids[action.pick % len(sim.ids)]
        sim.trace.seen(f"action.{action.kind}")
        self._operator.spawn(self.plays[action.kind](node, action), f"{action.kind} {node}")

    async def _lose_disk(self, node: NodeId, action: RuntimeAction) -> None:
        if self._may_lose(node):
            self._sim.wipe(node)
            await asyncio.sleep(action.for_s / 4)
            await self._operator.start(node)

    def _may_lose(self, node: NodeId) -> bool:
        """Whether every membership that may still take effect has a quorum of intact stores without ``node``."""
        sim = self._sim
        committed = self.judge.membership()
        held = [StoredMembership(*each) for disk in sim.disks.values() for each in disk.memberships]
        held += [sim.effective(each) for each in sim.running]
        newer = [each.membership for each in held if index_of(each.log_id) > index_of(committed.log_id)]
        return all(
            members.is_quorum(each for each in members.nodes if each != node and is_intact(sim, members, each))
            for members in (committed.membership, *newer)
        )

    async def _leave(self, node: NodeId, action: RuntimeAction) -> None:
        life = self._sim.processes.get(node)
        try:
            await self._call(node, Raft.leave)
        finally:  # a node that has begun to leave must stop, even if the faults end meanwhile
            if life is not None and self._sim.processes.get(node) is life:
                self._sim.crash(node)
        await asyncio.sleep(action.for_s)
        await self._operator.start(node)

    async def _flap(self, node: NodeId, action: RuntimeAction) -> None:
        random = Random(action.pick)
        for _ in range(random.randint(2, 4)):
            self._sim.isolate(node)
            await asyncio.sleep(random.uniform(0.3, 1.6))
            self._sim.hub.heal(node)
            await asyncio.sleep(random.uniform(0.1, 1.0))

    async def _change_policy(self, node: NodeId, action: RuntimeAction) -> None:
        random = Random(action.pick)
        if random.random() < 0.4:
            await self._set(node, None)
            await asyncio.sleep(action.for_s)
        await self._set(node, self._policy(random))

    def _policy(self, random: Random) -> AutopilotPolicy:
        replace_after_ms = random.choice((1000, 1500, 2500))
        return AutopilotPolicy(
            voters=random.choice((3, 3, 5)),
            admit=("n*",),
            stable_after_ms=random.choice((0, 500, 1000)),
            replace_after_ms=replace_after_ms,
            forget_after_ms=replace_after_ms + random.choice((0, 1000, 60_000)),
        )

    async def _set(self, node: NodeId, policy: AutopilotPolicy | None) -> None:
        await self._call(node, lambda raft: raft.set_autopilot(policy))

    async def _call(self, node: NodeId, call: Callable[[Raft], Coroutine[Any, Any, object]]) -> None:
        """Make a call in the process of ``node``, if that runs, and ignore its failure."""
        sim = self._sim
        if node in sim.running:
            with suppress(RaftError):
                await sim.loop.create_task(call(sim.raft(node)), context=sim.context(node).copy())

    # --- after the faults ---------------------------------------------------------------------------------------------

    @property
    def is_beyond_repair(self) -> bool:
        """Whether the faults have done harm that no rule promises to repair."""
        return False

    async def check_ending(self) -> None:
        """V50: with all nodes healthy and autopilot on, the goal is reached, and then the steps end."""
        sim = self._sim
        deadline = sim.now + GOAL_SECONDS
        since, last = sim.now, self.judge.membership()
        while (lack := self._lack()) is not None or sim.now - since < STABLE_MEMBERSHIP_SECONDS:
            if self.is_beyond_repair:
                return
            if sim.now > deadline:
                joining = {node: sim.raft(node).joining for node in sim.running}
                raise AssertionError(f"V50 {lack or 'the steps do not end'}: {last}; {joining}; {sim.describe()}")
            if self.judge.policy is None and (leader := sim.leader_now()) is not None:
                await self._set(leader, self._policy(self._random))
            await asyncio.sleep(MEMBERSHIP_SAMPLE_SECONDS)
            if last != (now := self.judge.membership()):
                since, last = sim.now, now
        sim.trace.seen("autopilot.goal")

    def _lack(self) -> str | None:
        """What is still missing from the goal; None if nothing is."""
        sim, members, policy = self._sim, self.judge.membership().membership, self.judge.policy
        if policy is None or members.is_joint:
            return "autopilot is off, or a change is under way"
        for node in sim.ids:
            if node not in sim.running or node not in members.nodes or not is_intact(sim, members, node):
                return f"{node} is not a running member"
            if sim.raft(node).joining is not None:
                return f"{node} is not ready"
        eligible = [node for node in sim.ids if "vote" not in self._tags[node]]
        goal = policy.voters if len(eligible) >= policy.voters else 3
        if len(members.voter_ids) != goal or not set(members.voter_ids) <= set(eligible):
            return f"the voters are not {goal} of {eligible}"
        if self._zone_counts(members.voter_ids) != min(map(self._zone_counts, combinations(eligible, goal))):
            return "the voters could be spread more evenly"
        return None

    def _zone_counts(self, voters: Iterable[NodeId]) -> list[int]:
        return sorted(Counter(self._tags[voter]["zone"] for voter in voters).values(), reverse=True)


class AutopilotJudge:
    """Checks rules S70 to S76. Every change of the membership is a step of autopilot, except the ``demotions``."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self.policy: AutopilotPolicy | None = None
        """The last policy in the committed log."""
        self.demotions: set[tuple[LogId | None, tuple[NodeId, ...]]] = set()
        """What operators have asked for: the log id of a membership, and the voters that are to follow it."""
        self._stored = StoredMembership()
        self._judged_index = -1
        self._admitted_at: dict[str | None, int] = {}
        """For each store, the index of the last committed entry that made it a member."""
        self._answered_at: dict[tuple[NodeId, str | None], float] = {}
        """For each leader and store, when that store last answered an append or a heartbeat of that leader."""
        self._cluster_id: str | None = None
        self._held: dict[SimDisk, tuple[str, int]] = {}
        """For each disk, its store id and the last committed index that it has held."""

    def attach(self) -> None:
        self._sim.hub.observer = self
        self._sim.processes.on_membership = self._proposed
        self._sim.oracle.on_identity = self._check_identity
        self._follow()

    def membership(self) -> StoredMembership:
        """Judge the newly committed entries, and return the last committed membership."""
        while (entry := self._sim.oracle.committed.get(self._judged_index + 1)) is not None:
            self._judged_index += 1
            self._committed(entry)
        return self._stored

    def _follow(self) -> None:
        if not self._sim.is_closed:
            self._sim.loop.call_later(MEMBERSHIP_SAMPLE_SECONDS, self._follow)
            self.membership()
            for node, disk in self._sim.disks.items():
                self._check_disk(node, disk)

    # --- the wire -----------------------------------------------------------------------------------------------------

    def asks(self, src: NodeId, dst: NodeId, kind: Kind, message: Any) -> None:
        self._sim.oracle.asks(src, dst, kind, message)

    def answers(self, src: NodeId, dst: NodeId, kind: Kind, request: Any, answer: Any) -> None:
        self._sim.oracle.answers(src, dst, kind, request, answer)
        if kind in (Kind.APPEND_ENTRIES, Kind.HEARTBEAT):
            self._answered_at[dst, answer.store_id] = self._sim.now

    # --- disks --------------------------------------------------------------------------------------------------------

    def _check_identity(self, node: NodeId, identity: StoreIdentity) -> None:
        self._cluster_id = self._cluster_id or identity.cluster_id
        if identity.cluster_id not in (None, self._cluster_id):
            self._sim.oracle.breach("S70", node, f"belongs to the second cluster {identity.cluster_id}")

    def _check_disk(self, node: NodeId, disk: SimDisk) -> None:
        oracle, identity = self._sim.oracle, disk.identity
        if identity is None:
            return
        store_id, index = self._held.get(disk, (identity.store_id, -1))
        last = max(index_of(disk.last_log_id), index_of(disk.snapshot_last))
        if identity.store_id != store_id or identity.retired or last < index:
            oracle.breach("S76", node, f"has given up its store {store_id}, which held the log up to {index}")
        self._held[disk] = (store_id, max(index, min(index_of(disk.committed), last)))

    # --- committed entries --------------------------------------------------------------------------------------------

    def _committed(self, entry: Entry) -> None:
        if entry.kind == MEMBERSHIP:
            before, after = self._stored.membership, decode_membership(entry.payload)
            is_by_operator = (self._stored.log_id, after.configs[-1]) in self.demotions
            self._stored = StoredMembership(entry.log_id, after)
            for member, node in after.nodes.items():
                if member not in before.nodes or before.nodes[member].store_id != node.store_id:
                    self._admitted_at[node.store_id] = entry.log_id.index
            if before.configs and not is_by_operator:
                self._judge_change(entry.log_id.leader_id.node_id, before, after)
        elif entry.kind == NORMAL and (envelope := decode_envelope(entry.payload)).machine == SYSTEM_MACHINE:
            command = decode_system_command(envelope.body)
            if isinstance(command, SetPolicy):
                self.policy = command.policy
                self._sim.trace.seen("autopilot.off" if command.policy is None else "autopilot.on")

    def _judge_change(self, leader: NodeId, before: Membership, after: Membership) -> None:
        sim = self._sim
        for voter in {*before.voter_ids, *after.voter_ids}:
            known, now = before.nodes.get(voter), after.nodes.get(voter)
            if known is None or now is None or known.store_id != now.store_id:
                sim.oracle.breach("S71", leader, f"changes the voter {voter} from {known} to {now}")
        if before.is_joint and after.configs == before.configs[1:] and after.nodes == before.nodes:
            return  # the second half of a change, which also ends while autopilot is off
        if self.policy is None:
            sim.oracle.breach("S75", leader, f"changes {before.configs} to {after} while autopilot is off")
            return
        old, new = before.configs[-1], after.configs[-1]
        demoted = [voter for voter in old if voter not in new]
        if len(new) < min(len(old), self.policy.voters) and any(is_intact(sim, before, each) for each in demoted):
            sim.oracle.breach("S73", leader, f"reduces the voters {old} to {new}, although {demoted} kept their data")
        sim.trace.seen(f"autopilot.{_kind_of(before, after)}")

    # --- proposals ----------------------------------------------------------------------------------------------------

    def _proposed(self, leader: NodeId, stored: StoredMembership) -> None:
        """Judge a membership at the moment when ``leader`` appends it."""
        sim = self._sim
        if leader not in sim.running or stored.log_id is None:
            return
        engine = sim.inside(leader).engine
        if not engine.is_leader or stored.log_id.leader_id != engine.vote.leader_id:
            return
        before, after = engine.state.membership.committed.membership, stored.membership
        old, new = before.configs[-1], after.configs[-1]
        if before.is_joint:
            if after.configs != (old,) or after.nodes != before.nodes:
                sim.oracle.breach("S72", leader, f"begins a step to {after} in the joint {before.configs}")
            return
        self.membership()
        if new != old:
            self._check_new_voters(leader, stored)
        is_shrinking = len(new) < len(old) and (self.policy is None or len(old) > self.policy.voters)
        is_shrinking |= (engine.state.membership.committed.log_id, new) in self.demotions
        if not is_shrinking and self._tolerance(leader, engine, new) < self._tolerance(leader, engine, old):
            sim.oracle.breach("S74", leader, f"tolerates fewer failures with the voters {new} than with {old}")
        horizon = sim.now - engine.config.election_timeout_max * (1 + sim.config.max_clock_drift)
        heard = {
            each for each, node in after.nodes.items() if self._answered_at.get((leader, node.store_id), -9) > horizon
        }
        if not after.is_quorum({leader, *heard}) or not set(new) <= {*old, *heard}:
            sim.oracle.breach("S72", leader, f"changes the voters {old} to {new}, but only {sorted(heard)} answer")

    def _check_new_voters(self, leader: NodeId, stored: StoredMembership) -> None:
        """For subclasses with further rules."""

    def _tolerance(self, leader: NodeId, engine: Engine, voters: tuple[NodeId, ...]) -> int:
        """How many of ``voters`` may fail, counting those that answer the leader and hold their own admission."""
        horizon = self._sim.clock_of(leader).monotonic() - engine.config.election_timeout_max

        def counts(voter: NodeId) -> bool:
            progress = (engine.progress or {}).get(voter)
            if progress is None:
                return voter == leader
            admitted_at = self._admitted_at.get(engine.effective.nodes[voter].store_id, 0)
            return (engine.acked_at(voter) or float("-inf")) >= horizon and index_of(progress.matching) >= admitted_at

        return sum(map(counts, voters)) - (len(voters) // 2 + 1)


def is_intact(sim: SimCluster, members: Membership, node: NodeId) -> bool:
    """Whether the disk of ``node`` still has the store that ``members`` records."""
    identity = sim.disk(node).identity
    return identity is not None and identity.store_id == members.nodes[node].store_id


def _kind_of(before: Membership, after: Membership) -> str:
    """Name a step, for the counts of what a simulation has covered."""
    old, new = before.configs[-1], after.configs[-1]
    if old != new:
        return {0: "swap", 1: "refill", 2: "grow"}.get(len(new) - len(old), "shrink" if len(new) % 2 else "drop")
    if len(after.nodes) != len(before.nodes):
        return "add" if len(after.nodes) > len(before.nodes) else "forget"
    is_rebound = any(node.store_id != before.nodes[member].store_id for member, node in after.nodes.items())
    return "rebind" if is_rebound else "update"
