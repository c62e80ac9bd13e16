"""Runs autopilot with ``rejoin_after_damage`` while bits flip and files vanish. No operator repairs anything.

In most seeds, one node at a time has damage, and the cluster must become healthy again. The others damage several.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from raftkit_core.errors import QuorumWouldBeLost, RaftError
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.runtime import log_writer
from raftkit_core.services.damage import leaving, rejoin, repair
from raftkit_core.testing.simulation.faults import FaultPlayer
from raftkit_core.testing.simulation.script import Disks, RuntimeAction, Weather
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of
from raftkit_core.types.soundness import LOG, SNAPSHOT
from selftest.nodes import sim_files
from selftest.nodes.autopilot import SimAutopilot, is_intact
from selftest.nodes.damage_rules import DamageJudge
from selftest.nodes.sim_files import LOG_FOLDER, MANIFEST, SNAPSHOT_FILE, FileDisk

POLL_SECONDS = 0.1
HEALTHY_SECONDS = 60.0
"""Seconds after the faults within which the cluster must be healthy (rule V61)."""
PATIENCE_SECONDS = 8.0
"""After the faults, the time for which the nodes may try before the simulation restarts one, or gives up on them."""


class Supervisor(FaultPlayer):
    """Starts a node again and again until it runs. Such a start may wait long for a leader, so nobody waits for it."""

    def __init__(self, sim: SimCluster, weather: Weather, disks: Disks) -> None:
        super().__init__(sim, weather, disks)
        self._starting: dict[NodeId, asyncio.Task[None]] = {}
        self.on_started: Callable[[NodeId], Awaitable[None]] | None = None

    async def start(self, node: NodeId) -> None:
        if node not in self._starting or self._starting[node].done():
            self._starting[node] = self.spawn(self._keep_starting(node), f"supervisor of {node}")

    async def _keep_starting(self, node: NodeId) -> None:
        while node not in self.sim.running:
            await super().start(node)
            if node not in self.sim.running:
                await asyncio.sleep(self._delays.uniform(0.2, 2.0))
            elif self.on_started is not None:
                self.spawn(self.on_started(node), f"program of {node}")


class SimDamage(SimAutopilot):
    """Adds the actions that damage files to those of autopilot."""

    judge: DamageJudge

    def __init__(self, sim: SimCluster, operator: Supervisor) -> None:
        super().__init__(sim, operator)
        random = sim.stream("damage")
        self._can_rewrite = random.random() < 0.8
        self._is_one_at_a_time = random.random() < 0.75
        self._damages_rejoins = random.random() < 0.3
        """Such damage usually needs an operator, and so ends the faults of a seed with one node at a time."""
        self._check_seconds = random.choice((1.0, 3.0, 8.0))
        self._tail_bytes = random.choice((100, log_writer.TAIL_BYTES))
        segment_entries = random.choice((4, 15, 1000))
        self._disks = {node: FileDisk(node, sim.disk(node).random, sim.oracle, segment_entries) for node in sim.ids}
        sim.disks.update(self._disks)
        sim.processes.make_log = sim_files.FileLog if self._can_rewrite else sim_files.PlainFileLog
        sim.processes.make_snapshots = sim_files.FileSnapshots if self._can_rewrite else sim_files.PlainFileSnapshots
        self.judge = DamageJudge(sim, self._disks)
        operator.on_started = self._try_to_bootstrap
        self._had_several = False
        """Whether several nodes had damage at the same time."""
        self._has_lost_quorum = False
        self._is_turn_taken = False
        """Whether an action is preparing the next damage."""
        self.plays |= {
            "flip_bit": self._damage_file,
            "lose_file": self._damage_file,
            "damage_sender": self._damage_sender,
            "lose_log": self._lose_log,
            "damage_rejoin": self._damage_rejoin,
            "other_error": self._cause_other_error,
            "rejoin_several": self._rejoin_several,
        }

    @contextmanager
    def small_limits(self) -> Iterator[None]:
        """Let the nodes check their files every few seconds. In some seeds they keep few entries in memory."""
        shorter = [
            (repair, "FIRST_CHECK_SECONDS", self._check_seconds / 2),
            (repair, "CHECK_INTERVAL_SECONDS", self._check_seconds),
            (repair, "CHECK_RETRY_SECONDS", self._check_seconds),
            (log_writer, "TAIL_BYTES", self._tail_bytes),
            (log_writer, "TRIM_ABOVE_BYTES", self._tail_bytes + self._tail_bytes // 4),
            (rejoin, "START_TIMEOUTS", 5),
            (leaving, "ASK_AGAIN_SECONDS", 2.0),
        ]
        usual = [(module, name, getattr(module, name)) for module, name, _ in shorter]
        try:
            for setting in shorter:
                setattr(*setting)
            yield
        finally:
            for setting in usual:
                setattr(*setting)

    async def _try_to_bootstrap(self, node: NodeId) -> None:
        """Do what a program does that initializes a cluster whenever it finds its store empty."""
        sim = self._sim
        disk = self._disks[node]
        if node in sim.running and disk.set_aside and disk.last_log_id is None:
            try:
                await sim.loop.create_task(sim.raft(node).initialize([node]), context=sim.context(node).copy())
            except RaftError:
                sim.trace.seen("rejoin.bootstrap_refused")

    # --- actions ------------------------------------------------------------------------------------------------------

    def _harmed(self) -> list[NodeId]:
        """The nodes that have damage, or have not yet recovered from it."""

        def is_harmed(node: NodeId, disk: FileDisk) -> bool:
            has_flaw = node in self._sim.running and bool(NodeAccess(self._sim.raft(node)).vitals().damaged)
            return bool(disk.damage or disk.flips_next or disk.rejoin) or has_flaw

        return [node for node, disk in self._disks.items() if is_harmed(node, disk)]

    def _must_wait(self) -> bool:
        return self._is_turn_taken or (self._is_one_at_a_time and bool(self._harmed()))

    async def _victim(self, node: NodeId, random: Random) -> NodeId:
        """Return the node to damage: ``node`` once its turn has come, or sometimes the one that is being repaired."""
        harmed = self._harmed()
        if len(harmed) == 1 and self._disks[harmed[0]].rejoin is None and random.random() < 0.3:
            return harmed[0]
        while self._disks[node].rejoin is not None or self._must_wait():  # noqa: ASYNC110
            await asyncio.sleep(random.uniform(POLL_SECONDS, 1.0))
        return node

    def _note(self, node: NodeId, what: str) -> None:
        self._sim.trace.event("fault", node, (what, [str(each) for each in self._disks[node].damage]))
        self._sim.trace.seen(f"damage.{what}")
        if len(self._harmed()) > 1:
            self._had_several = True
            self._sim.trace.seen("damage.several")

    def _some_file(self, disk: FileDisk, random: Random) -> Path | None:
        weights = {each.path: 4 / len(disk.segments) for each in disk.segments}
        if disk.segments:
            weights[disk.segments[-1].path] += 1
        if disk.snapshot is not None:
            weights[SNAPSHOT_FILE] = 4
        if disk.identity is not None:
            weights[MANIFEST] = 0.3
        paths = [path for path in weights if not disk.is_gone(path)]
        return random.choices(paths, [weights[path] for path in paths])[0] if paths else None

    async def _damage_file(self, node: NodeId, action: RuntimeAction) -> None:
        """Damage a file of a running or a stopped node. Sometimes the disk also spoils the repair."""
        random = Random(action.pick)
        node = await self._victim(node, random)
        if random.random() < 0.3:
            await self._compact(node)
            node = await self._victim(node, random)
        disk = self._disks[node]
        if (stops := random.random() < 0.25) and node in self._sim.processes:
            self._sim.crash(node)
        if (path := self._some_file(disk, random)) is not None:
            disk.delete(path) if action.kind == "lose_file" else disk.flip_bit(path, random)
            part = SNAPSHOT if path == SNAPSHOT_FILE else LOG
            if not stops and random.random() < 0.3:
                disk.flips_next = part
            self._note(node, f"{action.kind}_{part}_{'running' if node in self._sim.running else 'stopped'}")
        if stops:
            await asyncio.sleep(action.for_s / 4)
            await self._operator.start(node)
        else:
            await asyncio.sleep(self._check_seconds + 1.0)
            disk.flips_next = None

    async def _compact(self, node: NodeId) -> None:
        """Let the node build a snapshot, and purge its log up to there."""
        for kind in ("snapshot", "purge"):
            if node in self._sim.running:
                trigger = self._sim.raft(node).trigger()
                trigger.snapshot() if kind == "snapshot" else trigger.purge_log(self._sim.oracle.committed_index)
            await asyncio.sleep(POLL_SECONDS)

    async def _purge_beyond(self, leader: NodeId, lagging: NodeId) -> None:
        """Try for some seconds, because a leader keeps the entries for a follower that has answered lately."""
        for _ in range(15):
            await self._compact(leader)
            if index_of(self._disks[leader].last_purged) > index_of(self._disks[lagging].last_log_id):
                return

    async def _damage_sender(self, node: NodeId, action: RuntimeAction) -> None:
        """Let a follower lag, and damage what the leader must send just before the follower returns."""
        sim = self._sim
        random = Random(action.pick)
        while self._must_wait():  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        self._is_turn_taken = True
        lagging = random.choice([each for each in sim.ids if each != sim.leader_now()])
        if lagging in sim.processes:
            sim.crash(lagging)
        await asyncio.sleep(random.uniform(0.4, 1.2))
        if (leader := sim.leader_now()) is not None:
            disk = self._disks[leader]
            if needs_snapshot := random.random() < 0.7:
                await self._purge_beyond(leader, lagging)
            if disk.segments and disk.rejoin is None:
                path = SNAPSHOT_FILE if needs_snapshot and disk.snapshot else random.choice(disk.segments[-2:]).path
                if not disk.is_gone(path):
                    disk.flip_bit(path, random)
                    self._note(leader, "sender")
        self._is_turn_taken = False
        await self._operator.start(lagging)

    async def _lose_log(self, node: NodeId, action: RuntimeAction) -> None:
        """Delete the log of a running node. Often a second node is then away, so that the first one is needed."""
        sim = self._sim
        random = Random(action.pick)
        node = await self._victim(node, random)
        if node not in sim.running or self._disks[node].is_gone(LOG_FOLDER):
            return
        self._disks[node].writes_into_void = random.random() < 0.6
        self._disks[node].delete(LOG_FOLDER)
        self._note(node, "lose_log")
        if random.random() < 0.6:
            away = random.choice([each for each in sim.ids if each not in (node, sim.leader_now())])
            sim.isolate(away)
            await asyncio.sleep(random.uniform(1.5, 4.0))
            sim.hub.heal(away)

    async def _damage_rejoin(self, node: NodeId, action: RuntimeAction) -> None:
        """Wait for a node whose new store has joined the cluster, and damage that store before the rejoin ends."""
        if not self._damages_rejoins:
            return
        random = Random(action.pick)

        def is_due(disk: FileDisk) -> bool:
            return disk.rejoin is not None and disk.rejoin.is_moved and bool(disk.segments) and not disk.damage

        while not (rejoining := [each for each, disk in self._disks.items() if is_due(disk)]):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        node = rejoining[0]
        disk = self._disks[node]
        disk.flip_bit(self._some_file(disk, random) or MANIFEST, random)
        self._note(node, "during_rejoin")
        if random.random() < 0.6 and node in self._sim.processes:
            self._sim.crash(node)
            await self._operator.start(node)

    async def _rejoin_several(self, node: NodeId, action: RuntimeAction) -> None:
        """Let operators replace the data of several running nodes, at nearly the same time. Sometimes one of them
        demotes its node instead."""
        sim = self._sim
        random = Random(action.pick)
        while self._must_wait():  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        self._is_turn_taken = True
        spread = random.choice((0.0, 0.05, 1.0))
        chosen = random.sample(list(sim.ids), random.randint(2, len(sim.ids)))
        delays = [random.uniform(0, spread) for _ in chosen]
        steps = [self._demote if random.random() < 0.5 else self._rejoin, *[self._rejoin] * (len(chosen) - 1)]
        try:
            await asyncio.gather(*(step(each, delay) for step, each, delay in zip(steps, chosen, delays, strict=True)))
        finally:
            self._is_turn_taken = False

    async def _demote(self, node: NodeId, delay: float) -> None:
        """Do what ``raftkit member demote`` does. Two voters survive no damage, so wait for autopilot to undo it."""
        sim = self._sim
        await asyncio.sleep(delay + POLL_SECONDS)
        if (leader := sim.leader_now()) is None:
            return
        stored = sim.effective(leader)
        others = tuple(each for each in stored.membership.voter_ids if each != node)
        if stored.membership.is_joint or len(others) < 2 or not stored.membership.is_voter(node):
            return
        self.judge.demotions.add((stored.log_id, others))
        # Nobody can refuse a demotion for damage that no check has found yet, and it takes away a second voter.
        running = [each for each in others if each in sim.running]
        self._had_several |= any(
            self._disks[each].damage and not NodeAccess(sim.raft(each)).vitals().damaged for each in running
        )
        try:
            change = sim.raft(leader).change_membership(others, retain=True, if_membership=stored.log_id, timeout=5)
            await sim.loop.create_task(change, context=sim.context(leader).copy())
        except QuorumWouldBeLost:
            sim.trace.seen("rejoin.demotion_refused")
        except RaftError:
            pass  # it may have happened

        def has_two_voters() -> bool:
            followed = [self.judge.membership(), *map(sim.effective, sim.running)]
            return any(len(voters) < 3 for each in followed for voters in each.membership.configs)

        while has_two_voters():  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def _rejoin(self, node: NodeId, delay: float) -> None:
        """Do what ``raftkit node rejoin`` does."""
        await asyncio.sleep(delay)
        sim = self._sim
        disk = self._disks[node]
        if node not in sim.running or node in self._harmed() or disk.identity is None:
            return
        folder = sim_files.SimDataFolder(disk)
        known = [each.peer for each in sim.effective(node).membership.nodes.values()]
        disk.has_intention = True
        try:
            answer = await rejoin.ask_for_quorum(sim.raft(node)._adapters.network, (), known, disk.identity, 1.0)
            if answer.doubt is None and disk.rejoin is None:
                await folder.request_rejoin((), "an operator has asked for it")
                sim.trace.seen("rejoin.by_operator")
                self._had_several |= len(self._harmed()) > 1
            elif "emptied too" in (answer.doubt or ""):
                sim.trace.seen("rejoin.refused_beside_another")
        except RaftError:
            pass  # the machine has crashed
        finally:
            disk.has_intention = False

    async def _cause_other_error(self, node: NodeId, action: RuntimeAction) -> None:
        random = Random(action.pick)
        node = await self._victim(node, random)
        disk = self._disks[node]
        disk.other_fault = random.choice(("malformed", "denied"))
        self._sim.trace.event("fault", node, disk.other_fault)
        if (disk.other_fault == "malformed" or random.random() < 0.5) and node in self._sim.processes:
            self._sim.crash(node)
            await self._operator.start(node)
        try:
            await asyncio.sleep(random.uniform(0.5, 3.0))
        finally:
            disk.other_fault = None

    # --- after the faults ---------------------------------------------------------------------------------------------

    @property
    def is_beyond_repair(self) -> bool:
        """Whether damage on several nodes has left no quorum. Then nobody may set its data aside."""
        return self._has_lost_quorum

    async def check_ending(self) -> None:
        """V60 and V61: the cluster has a leader, and every node recovers unless only an operator can help it."""
        sim = self._sim
        for disk in self._disks.values():
            disk.flips_next = None
        began = quorum_at = restarted_at = sim.now
        while (lack := self._lack_of_health()) is not None:
            if not self._had_several or self._has_unharmed_quorum():
                quorum_at = sim.now
            if sim.now - quorum_at > PATIENCE_SECONDS:
                self._has_lost_quorum = True
                sim.trace.seen("damage.no_quorum")
                return
            if sim.now - began > HEALTHY_SECONDS:
                disks = {node: (list(map(str, disk.damage)), disk.rejoin) for node, disk in self._disks.items()}
                if sim.leader_now() is None:
                    raise AssertionError(f"V60 nobody leads: {disks}; {sim.describe()}")
                raise AssertionError(f"V61 {lack}: {disks}; {self.judge.membership()}; {sim.describe()}")
            if not self._can_rewrite and sim.now - restarted_at > PATIENCE_SECONDS:
                restarted_at = sim.now
                await self._restart_a_flawed_node()
            await asyncio.sleep(POLL_SECONDS)
        self._operator.lost.update(dict.fromkeys(filter(self._needs_operator, sim.ids)))
        sim.trace.seen("damage.needs_operator" if self._operator.lost else "damage.healthy")
        if not self._operator.lost:
            await super().check_ending()

    def _lack_of_health(self) -> str | None:
        sim, members = self._sim, self.judge.membership().membership
        harmed = self._harmed()
        excused = [node for node in harmed if self._needs_operator(node)]
        for node in sim.ids:
            if node in excused:
                continue
            if node not in sim.running or node not in members.nodes or not is_intact(sim, members, node):
                return f"{node} is no running member"
            # A learner's rejoin ends only when all voters are healthy.
            is_waiting = (
                bool(excused) and not self._disks[node].damage and not NodeAccess(sim.raft(node)).vitals().damaged
            )
            if node in harmed and not is_waiting:
                return f"{node} has not recovered"
        return "nobody leads" if sim.leader_now() is None else None

    def _needs_operator(self, node: NodeId) -> bool:
        """Whether the node has damage that it cannot repair, and one of the stated reasons not to rejoin by itself."""
        disk, identity = self._disks[node], self._disks[node].identity
        is_running = node in self._sim.running
        if identity is None or not disk.damage or (is_running and not self._sim.inside(node).engine.has_lost_log):
            return False
        if disk.rejoin is not None:
            return disk.rejoin.is_moved
        return identity.cluster_id is None or not (is_running or disk.has_identity)

    def _has_unharmed_quorum(self) -> bool:
        """Whether the voters without damage are a quorum of every membership that one of them follows."""
        sim, harmed = self._sim, self._harmed()
        well = [node for node in sim.running if node not in harmed]
        followed = [self.judge.membership().membership, *(sim.effective(node).membership for node in well)]
        return all(members.is_quorum(well) for members in followed if members.configs)

    async def _restart_a_flawed_node(self) -> None:
        """A log that cannot be rewritten keeps its damage until a start finds it, and its flaw until a start passes."""
        sim = self._sim
        for node in self._harmed():
            if node not in sim.running or sim.inside(node).engine.has_lost_log:
                continue
            if LOG in {*NodeAccess(sim.raft(node)).vitals().damaged, *(each.part for each in self._disks[node].damage)}:
                sim.trace.seen("damage.flaw_until_restart")
                sim.crash(node)
                await self._operator.start(node)
                return
