"""A simulated cluster of Raft engines without an event loop, and the faults and client operations performed on it.

Messages are delayed, lost, repeated and reordered. Disks finish writes late. Nodes crash and lose unflushed writes,
restart, are paused or partitioned, change the membership, build and install snapshots. The effect of every event is
checked by :class:`~.invariants.HarnessInvariants`.
"""

import random
from functools import partial
from hashlib import blake2b

import msgspec

from raftkit_core.engine.commands import AppendInputEntries, DeleteConflictLog, PurgeLog, ReplicateCommitted
from raftkit_core.engine.engine import Engine
from raftkit_core.engine.engine_config import EngineConfig
from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.testing.simulation.script import FOLLOWER, LEADER, NO_FAULTS, EngineAction, EngineActionKind
from raftkit_core.types.entry import MEMBERSHIP
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import AddNodes, ReplaceAllVoters
from selftest.builders import membership, node, store_of
from selftest.engines.commands import HarnessCommands
from selftest.engines.environment import HarnessEnvironment
from selftest.engines.node import AskedRead, HarnessNode, load_state
from selftest.engines.scenario import EngineScenario
from selftest.engines.storage import HarnessDisks

ENGINE_TICK_SECONDS = 0.05
FIRST_COMMIT_SECONDS = 3.2
FIRST_COMMIT_WRITES = 7
"""Until the first commit of its term, a leader may lack a quorum for so many seconds more, or for so many of its
slowest writes (V14)."""


class EngineHarness(HarnessEnvironment):
    """A cluster of engines. ``run`` advances virtual time; ``settle`` ends all faults and waits until the nodes
    agree."""

    def __init__(self, scenario: EngineScenario) -> None:
        super().__init__(scenario)
        self.dead: set[NodeId] = set()
        """Nodes that stay down for the rest of the run."""
        self.armed: list[tuple[EngineAction, float]] = []
        """Pending ambushes (faults that wait for an election or a snapshot installation), with their deadlines."""
        self._trace = blake2b(digest_size=16)
        self._disks = HarnessDisks(self)
        self._commands = HarnessCommands(self)
        step_down_s = (self.config.leader_lease_ms + self.config.election_timeout_max_ms) / 1000
        self._step_down_limit_s = step_down_s * (1 + scenario.clock_drift) + 2 * ENGINE_TICK_SECONDS
        """Seconds that a leader may go on without a quorum before it violates V14 (it steps down in time)."""
        drift = scenario.clock_drift
        for each in self.nodes.values():
            clock = self.stream(f"clock {each.id}")
            each.rate = 1.0 + (
                clock.choice((-drift, drift)) if scenario.clock_extremes else clock.uniform(-drift, drift)
            )
            each.offset = 0.0 if scenario.in_step else clock.uniform(0.0, 1000.0)
            self.start(each)
            self.after(ENGINE_TICK_SECONDS, partial(self._tick, each))
        self._members = membership(scenario.node_ids[: scenario.voters])
        self._initialize(self.nodes["n1"])
        for action in scenario.actions:
            self.after(action.at_s, partial(perform, self, action))

    @property
    def trace_hash(self) -> str:
        return self._trace.hexdigest()

    def _initialize(self, each: HarnessNode) -> None:
        """Initialize the cluster on n1 if that node is still empty: at the start, or after a crash lost the attempt."""
        if each.engine is not None and each.engine.state.is_pristine and each.id == "n1":
            each.engine.handle_initialize(self._members, self.clock(each))
            self.carry_out(each)

    # --- time -------------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """End partitions and pauses, and restart all nodes that are not ``dead``."""
        self.parted.clear()
        self.armed.clear()
        for each in self.nodes.values():
            each.paused_until = 0.0
            self._restart(each)

    def settle(self, seconds: float = 20.0, *, dead: frozenset[NodeId] = frozenset()) -> Engine:
        """End all faults and wait until all nodes but ``dead`` have converged. Returns the leader.

        Raises: InvariantBroken (V1, no convergence) after ``seconds``.
        """
        self.faults = msgspec.structs.replace(
            NO_FAULTS,
            delay=min(0.04, self.faults.delay),
            disk_delay=min(0.05, self.faults.disk_delay),
            late_flush=self.faults.late_flush,
        )
        self.heal()
        end = self.now + seconds
        while self.now < end:
            self.run(0.5)
            leader = self.leader()
            if leader is not None and self._is_calm(leader, dead):
                return leader
        raise InvariantBroken(f"V1: no calm within {seconds} s: {self.describe()}")

    def leader(self) -> Engine | None:
        """Return the newest of the nodes that believe they lead, by term and then node id. None if no node leads."""
        leaders = [each.engine for each in self.nodes.values() if each.engine is not None and each.engine.is_leader]
        return max(leaders, key=lambda engine: engine.vote.leader_id, default=None)

    def _is_calm(self, leader: Engine, dead: frozenset[NodeId]) -> bool:
        last = leader.state.last_log_id
        return (
            leader.config.id not in dead
            and leader.state.committed == last
            and all(
                (engine := self.nodes[member].engine) is not None and engine.state.applied == last
                for member in leader.effective.nodes
                if member not in dead
            )
        )

    # --- starts and crashes -----------------------------------------------------------------------------------------

    def start(self, each: HarnessNode) -> None:
        """Start a node from the state on its disk, with the same recovery as a real node."""
        state = load_state(each)
        self.invariants.begun(each)
        each.engine = Engine(
            EngineConfig(each.id, store_of(each.id), self.config), state, self.stream(f"engine {each.id} {each.life}")
        )
        each.engine.startup(self.clock(each))
        self.carry_out(each)

    def crash(self, each: HarnessNode, for_s: float, pick: int) -> None:
        """Kill a node. Any prefix of its queued writes may have reached the disk."""
        if each.engine is None:
            return
        kept = random.Random(pick).randrange(len(each.write_queue) + 1) if each.write_queue else 0
        if len(each.write_queue) > kept:
            self.seen["crash lost unflushed writes"] += 1
        self.seen["crash of the leader" if each.engine.is_leader else "crash of a follower"] += 1
        for _ in range(kept):
            self._disks.write(each, each.write_queue.popleft())
        each.forget()
        self.after(for_s, lambda: self._restart(each))

    def _restart(self, each: HarnessNode) -> None:
        if each.engine is None and each.id not in self.dead:
            self.start(each)
            self._initialize(each)

    def _tick(self, each: HarnessNode) -> None:
        jitter = 0.0 if self.scenario.in_step else self.stream(f"tick {each.id}").uniform(-0.2, 0.2)
        self.after(ENGINE_TICK_SECONDS * (1 + jitter), lambda: self._tick(each))
        engine = each.engine
        if engine is None or each.paused_until > self.now:
            return
        candidate = engine._parts.candidate
        engine.handle_tick(self.clock(each))
        if candidate is not None and not candidate.is_pre_vote and engine._parts.candidate is not candidate:
            self.seen["election timed out"] += 1
        self.carry_out(each)
        limit_s = self._step_down_limit_s
        if engine.committed is None or engine.committed.leader_id.term < engine.vote.term:
            limit_s += max(FIRST_COMMIT_SECONDS, FIRST_COMMIT_WRITES * each.slowest_write)
        self.invariants.ticked(each, self.now, limit_s)

    def spring(self, kind: EngineActionKind, each: HarnessNode) -> None:
        """Trigger the ambush of type ``kind``, if one is pending, on the node ``each``.

        An ambush is a fault that waits for a node to win an election (``ambush_winner``) or to install a snapshot
        (``ambush_install``). The fault hits the node right after the current event.
        """
        for position, (action, until) in enumerate(self.armed):
            if action.kind == kind and until > self.now:
                del self.armed[position]
                self.after(0.0, partial(ambush, self, action, each.id))
                return

    # --- engine commands --------------------------------------------------------------------------------------------

    def carry_out(self, each: HarnessNode) -> None:
        """Run the commands of the node's engine. A command that needs a log write is held until that is durable."""
        engine = each.engine
        assert engine is not None
        if each.parked:
            released = [command for when, command in each.parked if when <= engine.flushed_io]
            each.parked = [parked for parked in each.parked if parked[0] > engine.flushed_io]
            for command in released:
                self._commands.run(each, engine, command)
        commands = engine.take_commands()
        check_membership = False
        for command in commands:
            when = getattr(command, "when", 0)
            if when > engine.flushed_io:
                each.parked.append((when, command))
            elif isinstance(command, ReplicateCommitted):
                engine.on_commit_notice_due(self.clock(each))
                commands += engine.take_commands()
            else:
                self._commands.run(each, engine, command)
            if isinstance(command, AppendInputEntries):
                check_membership = check_membership or any(entry.kind == MEMBERSHIP for entry in command.entries)
            elif isinstance(command, DeleteConflictLog | PurgeLog):
                check_membership = True
        self._commands.check_committed(each, engine)
        if check_membership:
            self.invariants.check_membership(each)
        self.invariants.check_pointers(each)
        if commands:
            state = engine.state
            self._trace.update(
                f"{self.now:.9f} {each.id} {len(commands)} {state.vote} {state.log.last} {state.committed}".encode()
            )
        self._disks.kick(each)


def perform(harness: EngineHarness, action: EngineAction) -> None:
    """Perform ``action``. Actions for the leader go to every node that believes it leads. Impossible actions are
    skipped."""
    until = harness.now + action.for_s
    node_id = action.node
    if node_id in (LEADER, FOLLOWER):
        leader = harness.leader()
        others = [each for each in sorted(harness.nodes) if leader is None or each != leader.config.id]
        if leader is not None and (node_id == LEADER or not others):
            node_id = leader.config.id
        else:
            node_id = random.Random(action.pick).choice(others)
    match action.kind:
        case "write" | "read" | "lease_read" | "change" | "transfer":
            for each in list(harness.nodes.values()):
                if each.engine is not None and each.engine.is_leader and each.paused_until <= harness.now:
                    _ask_leader(harness, each, each.engine, action)
        case "part":
            _part(harness, random.Random(action.pick), node_id, action.count, until)
        case "ambush_winner" | "ambush_install":
            harness.armed.append((action, until))
        case "crash":
            harness.crash(harness.nodes[node_id], action.for_s, action.pick)
        case "pause":
            harness.nodes[node_id].paused_until = until
            harness.seen["pause"] += 1
        case "cut" | "mute" | "deafen":
            harness.seen["cut off" if action.kind == "cut" else "one-way cut"] += 1
            if action.kind != "deafen":
                harness.mute[node_id] = until
            if action.kind != "mute":
                harness.deaf[node_id] = until
        case "elect" | "snapshot" | "purge":
            each = harness.nodes[node_id]
            if each.engine is None or each.paused_until > harness.now:
                return
            if action.kind == "elect":
                each.engine.handle_elect(harness.clock(each))
            elif action.kind == "snapshot":
                each.engine.handle_trigger_snapshot()
            else:
                state = each.engine.state
                first, last = state.log.first_index, state.log.last_index
                index = random.Random(action.pick).randint(first, max(first, last))
                each.engine.handle_trigger_purge(index, harness.clock(each))
            harness.carry_out(each)


def _part(harness: EngineHarness, draw: random.Random, node_id: str, count: int, until: float) -> None:
    """Cut a group of nodes off from the rest until the time ``until``.

    The group holds the nodes named in ``node_id`` (joined by "+") and is filled up with random nodes to ``count``. If
    ``node_id`` is empty, the whole group is random.
    """
    ids = sorted(harness.nodes)
    if len(ids) < 2:
        return
    if node_id:
        side = set(node_id.split("+")) & set(ids)
        others = [each for each in ids if each not in side]
        side.update(draw.sample(others, min(len(others), max(0, count - len(side)))))
    else:
        side = set(draw.sample(ids, draw.randint(1, len(ids) - 1)))
    harness.parted.append((frozenset(side), until))
    harness.seen["partition"] += 1


def ambush(harness: EngineHarness, action: EngineAction, node_id: str) -> None:
    """Inject a fault at ``node_id``, which has just won an election or installed a snapshot.

    ``action`` is the ambush that waited for this moment. If it names a node, that node and ``node_id`` are partitioned
    from the rest. Otherwise ``node_id`` crashes, loses the messages that it sends, or is partitioned off.
    """
    draw = random.Random(action.pick)
    harness.seen[action.kind] += 1
    until = harness.now + draw.uniform(0.6, 2.0)
    if action.node:
        _part(harness, draw, f"{node_id}+{action.node}", 2, harness.now + draw.uniform(1.6, 2.4))
        return
    match draw.choice(("part", "part", "crash", "mute")):
        case "crash":
            harness.crash(harness.nodes[node_id], draw.uniform(0.02, 1.0), action.pick)
        case "mute":
            harness.mute[node_id] = until
        case _:
            _part(harness, draw, node_id, draw.randint(1, max(1, (len(harness.nodes) - 1) // 2)), until)


def _ask_leader(harness: EngineHarness, each: HarnessNode, engine: Engine, action: EngineAction) -> None:
    now = harness.clock(each)
    match action.kind:
        case "write":
            harness.operations += 1
            first = engine.handle_client_write([b"%d" % harness.operations] * action.count, now)
            harness.seen["write accepted" if isinstance(first, LogId) else f"write refused: {first.code}"] += 1
        case "read" | "lease_read":
            harness.operations += 1
            by_lease = action.kind == "lease_read"
            request_id = harness.next_request_id()
            each.reads[request_id] = AskedRead(harness.invariants.told, by_lease, harness.now)
            engine.handle_read([request_id], by_lease, now)
        case "change":
            _change(harness, engine, action, now)
        case _:
            engine.handle_transfer_leader(None, 0, now)
    harness.carry_out(each)


def _change(harness: EngineHarness, engine: Engine, action: EngineAction, now: float) -> None:
    """Propose a membership change.

    If the membership is joint, finish that change. Otherwise add a node that is not a member yet, or, if all nodes are
    members, choose random voters.
    """
    draw = random.Random(action.pick)
    members = engine.effective
    change: AddNodes | ReplaceAllVoters
    missing = [each for each in harness.nodes if each not in members.nodes]
    if members.is_joint:
        change = ReplaceAllVoters(members.configs[-1])
    elif missing:
        change = AddNodes({missing[0]: node(missing[0])})
    else:
        size = draw.randint(max(1, len(harness.nodes) - 2), len(harness.nodes))
        change = ReplaceAllVoters(tuple(draw.sample(sorted(members.nodes), size)))
    outcome = engine.handle_change_membership(change, retain=draw.random() < 0.5, force=False, store_ids={}, now=now)
    if not isinstance(outcome, LogId):
        harness.seen[f"change refused: {outcome.code}"] += 1


def join(harness: EngineHarness, leader: Engine) -> None:
    """Propose the next membership change on the way to a membership in which every node is a voter."""
    each = harness.nodes[leader.config.id]
    missing = [other for other in harness.nodes if other not in leader.effective.nodes]
    change = AddNodes({missing[0]: node(missing[0])}) if missing else ReplaceAllVoters(tuple(sorted(harness.nodes)))
    leader.handle_change_membership(change, retain=True, force=False, store_ids={}, now=harness.clock(each))
    harness.carry_out(each)
