"""Injects planned faults into a simulated cluster, and undoes each when its time is over."""

import asyncio
from contextlib import suppress
from contextvars import copy_context
from random import Random
from typing import Any

import msgspec

from raftkit_core.errors import RaftError, WaitTimeout
from raftkit_core.testing.simulation.missed_rejoin import MissedRejoin
from raftkit_core.testing.simulation.script import LEADER, Disks, RuntimeAction, Weather
from raftkit_core.testing.simulation.sim_checks import check_states
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.testing.simulation.sim_disk import copy_of
from raftkit_core.testing.simulation.sim_operator import SimOperator
from raftkit_core.types.ids import NodeId

WALL_JUMPS = (-10 * 365 * 86_400.0, -3600.0, 3600.0, 10 * 365 * 86_400.0)
"""The amounts, in seconds, by which a fault moves a node's wall clock."""
_BETWEEN_NODES = frozenset({"partition", "isolate", "cut", "hold", "flap"})
BESIDES = frozenset({"crash", "power_loss", "elect", "transfer", "snapshot", "purge", "set_wall"})
"""Faults that other nodes may have while a second process runs on a copy of one node's disk."""
ELECTION_SECONDS = 1.5
"""The minimum time in seconds that a node and its copy run together. It is long enough for a leader election."""
COPY_LEADER_TIMEOUT = 3.0
"""Seconds that the fault *copy* waits for a leader. If none appears, the fault is skipped."""


class FaultPlayer(SimOperator):
    """Injects planned faults, such as crashes and partitions, into a simulated cluster one by one."""

    def __init__(self, sim: SimCluster, weather: Weather, disks: Disks) -> None:
        super().__init__(sim, weather, disks)
        self.copies = CopyScenes(self)
        self.missed_rejoin = MissedRejoin(self)
        self._armed: list[tuple[RuntimeAction, float]] = []
        """Pending ambushes (faults that wait for an election or a snapshot installation), with their deadlines."""
        self._deposed: NodeId | None = None
        self._context = copy_context()
        sim.oracle.on_moment = self._spring

    def mend(self) -> None:
        """End the faults of network and disks, and resume paused nodes."""
        self._armed.clear()
        for node in self.sim.ids:
            self.sim.resume(node)
        self.sim.heal()
        self.set_weather()
        self.calm_disks()

    async def stop(self) -> None:
        """Cancel all faults in progress and start no new ones."""
        self.sim.on_end = lambda node_id: None
        self._armed.clear()
        for node in self.sim.ids:
            self.sim.resume(node)
        for task in list(self.tasks):
            task.cancel()
        if self.tasks:
            await asyncio.wait(list(self.tasks))

    async def repair(self) -> None:
        """End all faults and restart the nodes. Nodes that lost their stored data rejoin the cluster as new members."""
        await self.copies.finish()
        await self.missed_rejoin.finish()
        await self.stop()
        self.sim.heal()
        self.weather = Weather()
        self.disks = Disks()
        self.set_weather()
        self.calm_disks()
        for node in self.sim.ids:
            if node not in self.lost:
                await self.start(node)
        for node in list(self.lost):
            await self.rejoin(node)

    def _node(self, action: RuntimeAction) -> NodeId:
        if action.node != LEADER:
            return action.node
        return self.sim.leader_now() or self.sim.ids[action.pick % len(self.sim.ids)]

    def _later(self, action: RuntimeAction, undo: Any) -> None:
        async def undo_later() -> None:
            await asyncio.sleep(action.for_s)
            done = undo()
            if done is not None:
                await done

        self.spawn(undo_later(), f"end of {action.kind}")

    def do(self, action: RuntimeAction) -> None:
        sim = self.sim
        node = self._node(action)
        sim.trace.seen(f"action.{action.kind}")
        random = Random(action.pick)
        disk = sim.disk(node)
        if (len(sim.ids) == 1 and action.kind in _BETWEEN_NODES) or not self.copies.allows(action.kind, node):
            return
        match action.kind:
            case "crash" | "power_loss":
                self._kill(action, node)
            case "upgrade" | "rollback":
                if self.releases.all:
                    check_states(sim)
                    self.releases.change(node, action.kind, random.choice((1, 1, 2)))
                    self._kill(action, node)
            case "wipe":
                if self._may_lose(node):
                    sim.wipe(node)
                    self._later(action, lambda: self.rejoin(node))
            case "pause":
                if node in sim.running and not sim.is_paused(node):
                    sim.pause(node)
                    self._later(action, lambda: sim.resume(node))
            case "partition":
                ids = list(sim.ids)
                random.shuffle(ids)
                position = random.randint(1, len(ids) - 1)
                sim.partition(ids[:position], ids[position:], silent=random.random() < 0.7)
                self._later(action, sim.heal)
            case "isolate":
                sim.isolate(node, silent=random.random() < 0.7)
                self._later(action, sim.heal)
            case "cut" | "hold" | "flap":
                other = random.choice([each for each in sim.ids if each != node])
                src, dst = (node, other) if random.random() < 0.5 else (other, node)
                if action.kind == "hold":
                    sim.hold(src, dst)
                    self._later(action, sim.heal)
                elif action.kind == "cut":
                    sim.cut(src, dst, silent=random.random() < 0.7)
                    self._later(action, sim.heal)
                else:
                    self.spawn(self._flap(src, dst, action.for_s), "flapping link")
            case "depose":
                self._depose(action, node, random)
            case "reinstate":
                self.spawn(self._reinstate(action.for_s), "return of the deposed leader")
            case "deafen":
                for other in sim.ids:
                    if other != node:
                        sim.cut(other, node)
                self._later(action, sim.heal)
            case "ambush_winner" | "ambush_install":
                self._armed.append((action, sim.now + action.for_s))
            case "storm":
                self._storm(action, random)
            case "slow_disk":
                disk.at_once = 0.0
                disk.latency = (0.05, random.choice((0.2, 1.0, 3.0)))
                self._later(action, self.calm_disks)
            case "hang_disk":
                disk.hung = True
                self._later(action, self.calm_disks)
            case "hang_machine":
                if node in sim.running:
                    sim.processes[node].machine.hangs_until = sim.now + action.for_s
            case "full_disk":
                disk.full = True
                self._later(action, self.calm_disks)
            case "failing_disk":
                disk.failing = 0.3
                self._later(action, self.calm_disks)
            case "rot":
                if disk.entries and self._may_lose(node):
                    disk.rotten[random.choice(disk.entries).index] = None
                    sim.crash(node) if node in sim.processes else None
                    self._later(action, lambda: self.rejoin(node))
            case "damage":
                if self._may_lose(node):
                    sim.damage(node, random)
                    self._later(action, lambda: self._start_damaged(node))
            case "copy":
                self.copies.begin(node, action.for_s, random)
            case "miss_rejoin":
                self.missed_rejoin.begin(random)
            case "set_wall":
                sim.clock_of(node).set_wall(random.choice(WALL_JUMPS))
            case "transfer" | "elect" | "snapshot" | "purge":
                self._trigger(action, node)
            case "add" | "remove" | "swap":
                self.spawn(self.change_members(action, node, random), f"operator: {action.kind}")
            case _:
                raise AssertionError(f"{action.kind} is not a fault")

    def _depose(self, action: RuntimeAction, node: NodeId, random: Random) -> None:
        """Partition ``node`` and perhaps some other nodes into a minority.

        Sometimes the disk of one of those other nodes also hangs, until shortly after the partition has healed.
        """
        sim = self.sim
        self._deposed = node
        companions = random.sample([each for each in sim.ids if each != node], self._companions(random))
        sim.partition([node, *companions], [each for each in sim.ids if each != node and each not in companions])
        self._later(action, sim.heal)
        if companions and random.random() < 0.4:
            sim.disk(companions[0]).hung = True
            longer = msgspec.structs.replace(action, for_s=action.for_s + random.uniform(0.2, 0.8))
            self._later(longer, self.calm_disks)

    async def _reinstate(self, seconds: float) -> None:
        """For ``seconds``, try to transfer the leadership to the node that was deposed last."""
        sim, end = self.sim, self.sim.now + seconds
        while sim.now < end and self._deposed not in (None, leader := sim.leader_now()):
            if leader is not None:
                with suppress(RaftError):
                    sim.raft(leader).trigger().transfer_leader(self._deposed)
            await asyncio.sleep(0.5)

    def _companions(self, random: Random) -> int:
        return random.randint(0, max(0, (len(self.sim.ids) - 1) // 2 - 1))

    def _spring(self, moment: str, node: NodeId) -> None:
        """Inject the fault, if any, that was waiting for ``node`` to reach ``moment``.

        ``moment`` is "winner" if the node has just won an election, and "install" if it is installing a snapshot.
        """
        sim = self.sim
        for position, (action, until) in enumerate(self._armed):
            if action.kind != f"ambush_{moment}" or until < sim.now:
                continue
            del self._armed[position]
            random = Random(action.pick)
            sim.trace.seen(f"action.{action.kind}.struck")
            lasts = msgspec.structs.replace(action, for_s=random.uniform(0.1, 1.5))
            if moment == "winner" and random.random() < 0.7:
                others = [each for each in sim.ids if each != node]
                side = [node, *random.sample(others, random.randint(0, len(others) // 2))]
                sim.partition(side, [each for each in sim.ids if each not in side])
                self._context.run(self._later, lasts, sim.heal)
            else:
                sim.loop.call_soon(self._kill, lasts, node, context=self._context)
            return

    def _kill(self, action: RuntimeAction, node: NodeId) -> None:
        if node in self.sim.processes:
            self.sim.crash(node, reset=action.kind != "power_loss")
        self._later(action, lambda: self.start(node))

    async def _start_damaged(self, node: NodeId) -> None:
        """Start a node whose disk is damaged. If it stops or damage remains, erase the disk and let the node rejoin."""
        if node in self.sim.processes:
            self.sim.crash(node)
        await self.start(node)
        if node in self.sim.running and not self.sim.disk(node).rotten:
            self.lost.pop(node, None)
            self.sim.trace.seen("damage.mended")
        else:
            await self.rejoin(node)

    def _may_lose(self, node: NodeId) -> bool:
        """Add ``node`` to ``lost`` and return True, if a quorum of the other nodes would still have their data.

        A fault may erase or damage the node's disk only if this returns True.
        """
        if node in self.lost or len(self.lost) >= (len(self.sim.voters) - 1) // 2:
            return False
        # The membership may have changed since the start, so also check the one that each running node has now.
        left = [each for each in self.sim.ids if each != node and each not in self.lost]
        memberships = [self.sim.inside(each).engine.effective for each in self.sim.running]
        if any(members.configs and not members.is_quorum(left) for members in memberships):
            return False
        self.lost[node] = None
        return True

    def _storm(self, action: RuntimeAction, random: Random) -> None:
        weather = self.sim.hub.weather
        weather.loss, weather.answer_loss = random.choice((0.1, 0.3)), random.choice((0.0, 0.5))
        weather.latency = (0.001, random.choice((0.05, 0.3)))
        weather.duplicate = weather.reorder = 0.2
        self._later(action, self.set_weather)

    async def _flap(self, src: NodeId, dst: NodeId, seconds: float) -> None:
        end = self.sim.now + seconds
        while self.sim.now < end and self.copied is None:
            self.sim.cut(src, dst)
            await asyncio.sleep(0.15)
            self.sim.heal()
            await asyncio.sleep(0.15)

    def _trigger(self, action: RuntimeAction, node: NodeId) -> None:
        if node not in self.sim.running:
            return
        trigger = self.sim.raft(node).trigger()
        with suppress(RaftError):
            if action.kind == "transfer":
                trigger.transfer_leader()
            elif action.kind == "elect":
                trigger.elect()
            elif action.kind == "snapshot":
                trigger.snapshot()
            else:
                trigger.purge_log(action.pick % 500)


class CopyScenes:
    """Plays the fault *copy*: a second process runs on a copy of a node's disk until one of the two has stopped.

    Voters tell the two processes apart by calling the member's address. This class avoids the two cases in which that
    cannot work:

    - Only some voters can reach the original. Here all of them can reach it once it is back.
    - The original is unreachable, and the copy lacks its last writes. Here a copy that starts while the original is
      unreachable has all of its writes. That includes writes in progress, so the scene waits until there are none: a
      leader that is cut off still finishes them, and commits those that a follower has acknowledged already.

    Disks have no faults meanwhile.
    """

    def __init__(self, player: FaultPlayer) -> None:
        self._player = player
        self._sim = player.sim
        self._task: asyncio.Task[None] | None = None

    def allows(self, kind: str, node: NodeId) -> bool:
        """Whether the fault ``kind`` may hit ``node`` now. Few faults are allowed while a node has a second process."""
        return self._player.copied is None or (kind in BESIDES and node != self._player.copied)

    def begin(self, node: NodeId, lasts: float, random: Random) -> None:
        if self._player.lost or len(self._sim.ids) < 3:
            return
        self._player.copied = node
        self._task = self._player.spawn(self._play(node, lasts, random), f"copy of {node}")

    async def finish(self) -> None:
        """Wait until the running *copy* fault has ended."""
        if self._task is not None and not self._task.done():
            await asyncio.wait([self._task])

    async def _play(self, node: NodeId, lasts: float, random: Random) -> None:
        sim, player = self._sim, self._player
        try:
            player.mend()
            try:
                leader = await sim.eventually(
                    lambda: not self._is_writing(node) and sim.leader_now(),
                    "a leader and an idle disk",
                    COPY_LEADER_TIMEOUT,
                )
            except WaitTimeout:
                return
            members = sim.inside(leader).engine.effective
            if node not in sim.running or node not in members.voter_ids or members.is_joint:
                return
            await self._two(node, leader, lasts, random)
        finally:
            self._player.copied = None
            player.set_weather()
            player.calm_disks()

    def _is_writing(self, node: NodeId) -> bool:
        """Whether the node's log has entries that are not on its disk yet."""
        sim = self._sim
        return node in sim.running and sim.inside(node).engine.state.last_log_id != sim.disk(node).last_log_id

    async def _two(self, node: NodeId, leader: NodeId, lasts: float, random: Random) -> None:
        """Run the node side by side with a second process on a copy of its disk.

        Some voters are cut off from the leader's messages. Together with the second process they would be a majority
        that lacks acknowledged writes. Then the leader usually crashes, so that another node must be elected.
        """
        sim = self._sim
        others = [voter for voter in sim.inside(leader).engine.effective.voter_ids if voter not in (node, leader)]
        lagging = random.sample(others, min(len(others), (len(others) + 1) // 2)) if random.random() < 0.8 else []
        way = random.choice(("beside", "paused", "cut_off"))
        takes_address = way != "beside" and random.random() < 0.5
        sim.trace.seen(f"copy.{way}")
        for other in lagging:
            sim.cut(leader, other)
        if way == "paused":
            sim.pause(node)
        elif way == "cut_off":
            sim.isolate(node)
        image = sim.disk(node).image()
        await asyncio.sleep(random.uniform(0.0, 0.3))
        with suppress(RaftError):
            await sim.copy(node, image, takes_address=takes_address)
        await asyncio.sleep(ELECTION_SECONDS + lasts)
        if leader != node and leader in sim.processes and random.random() < 0.8:
            sim.crash(leader)
            self._player.spawn(self._back(leader, random.uniform(0.5, 4.0)), f"restart {leader}")
        sim.resume(node)
        sim.heal()
        if copy_of(node) in sim.processes:
            if not await sim.copies.settle(node):
                await self._player.replace_store(node)
        elif takes_address:
            await sim.copies.keep(node)

    async def _back(self, node: NodeId, after: float) -> None:
        await asyncio.sleep(after)
        await self._player.start(node)
