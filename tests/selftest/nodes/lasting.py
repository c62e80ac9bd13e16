"""Gives a cluster of whole nodes one fault that never ends, and checks that its healthy voters serve (V18, V19).

The bounds here are promises of the manual. None is read from the engine, so that a change there cannot loosen them.
"""

import asyncio
import itertools

from raftkit_core.errors import RaftError
from raftkit_core.testing.simulation.faults import FaultPlayer
from raftkit_core.testing.simulation.runtime_scenario import (
    LASTING_BURDENS,
    LASTING_IN_AN_ELECTION,
    LASTING_IN_FOLLOWERS,
)
from raftkit_core.testing.simulation.simulation import Simulation
from raftkit_core.types.ids import NodeId

RECOVERY_SECONDS = 20.0
"""Time in which calls may fail and terms may begin."""
SLOW_ELECTION_SECONDS = 60.0
"""The same time if the election has to wait for slow disks."""
SLOW_DISK_SECONDS = 90.0
"""The same time if one disk is slow, which shows only after a number of writes."""
SMALL_MESSAGES_SECONDS = 15.0
"""Time from a failed call until a leader has stepped down that the others reach only with small messages."""
STEADY_SECONDS = 30.0
CALL_SECONDS = 5.0
PAUSE_SECONDS_MAX = 3.0
SLOW_CALL_SECONDS = 60.0
"""The timeout of a call if the fault slows the healthy voters too."""
LINK_MTU_BYTES = 1400
LARGE_VALUE_BYTES = 3000
NARROW_LINKS = ((4000, LARGE_VALUE_BYTES), (10_000, 25_000))
"""Bytes per second, and the size of a large value. In the second pair, an entry exceeds the timeout of an append."""
FOR_EVER = 1e6


class LastingFault:
    """The fault ``kind``, one of ``runtime_scenario.LASTING_FAULTS``, in a cluster whose members agree."""

    def __init__(self, sim: Simulation, player: FaultPlayer, kind: str, leader: NodeId) -> None:
        self._sim = sim
        self._player = player
        self._kind = kind
        self._leader = leader
        self._random = sim.stream("lasting fault")
        self._voters = sim.inside(leader).engine.effective.voter_ids
        self._followers = [voter for voter in self._voters if voter != leader]
        self._call_seconds = CALL_SECONDS
        self._large_bytes = LARGE_VALUE_BYTES
        self._least_pause_seconds = 0.0
        self._failures: list[tuple[float, str]] = []
        """The time at which each failed call has begun, and its error."""

    async def check(self) -> None:
        """Raises: AssertionError."""
        sim = self._sim
        if self._kind in LASTING_BURDENS:
            victim = None
            recovery = 0.0
        elif self._kind in LASTING_IN_AN_ELECTION:
            victim = self._leader
            recovery = SLOW_ELECTION_SECONDS
        elif self._kind not in LASTING_IN_FOLLOWERS and self._random.random() < 0.5:
            victim = self._leader
            recovery = RECOVERY_SECONDS
        else:
            victim = self._random.choice(self._followers)
            recovery = RECOVERY_SECONDS
        if self._kind == "slow_disk":
            recovery = SLOW_DISK_SECONDS
        if self._kind == "receives_no_large_frames" and victim == self._leader:  # a client's second call is large
            recovery = PAUSE_SECONDS_MAX + CALL_SECONDS + SMALL_MESSAGES_SECONDS
        if self._kind == "wrong_clock":
            await self._end_sessions()
        sim.trace.event("fault", victim or "", ("lasting", self._kind))
        if victim is None:
            self._burden()
        else:
            self._strike(victim)
        sound = [voter for voter in self._voters if voter != victim]
        problem = await self._watch(sound, recovery)
        if problem is not None and victim is None:
            raise AssertionError(f"V19 with {self._kind}, {problem}; {sim.describe()}")
        if problem is not None:
            raise AssertionError(f"V18 with {self._kind} on {victim}, {problem}; {sim.describe()}")
        sim.trace.seen(f"lasting.{self._kind}")

    async def _end_sessions(self) -> None:
        """A session keeps its time to live only on clocks within ``max_clock_drift``."""
        for session in self._sim.clients.opened:
            await session.abandon()
        await asyncio.sleep(1.2 * self._sim.session_ttl_ms / 1000 + 1)

    async def _watch(self, sound: list[NodeId], recovery: float) -> str | None:
        """Let a client call each of the ``sound`` voters, and return what has gone wrong after ``recovery`` seconds."""
        sim = self._sim
        steady_from = sim.now + recovery
        calling = [self._player.spawn(self._call(node, steady_from + STEADY_SECONDS), "caller") for node in sound]
        await asyncio.sleep(recovery)
        term = self._term(sound)
        await asyncio.wait(calling)
        if self._term(sound) != term:
            return f"term {self._term(sound)} has begun after {recovery:g} s"
        if self._kind == "slow_disk" and sim.leader_now() not in sound:
            return "the node with the slow disk leads"
        late = (f"a call has failed at {began:.1f} s: {text}" for began, text in self._failures if began >= steady_from)
        return next(late, None)

    def _term(self, nodes: list[NodeId]) -> int:
        return max(self._sim.disk(node).held_vote.term for node in nodes)

    async def _call(self, node: NodeId, until: float) -> None:
        sim = self._sim
        client = sim.client(f"lasting-{node}")
        for number in itertools.count():
            began = sim.now
            if began >= until:
                return
            value = f"{node}.{number}".ljust(self._large_bytes if number % 2 else 0)
            try:
                await client.put("lasting", value, node=node, timeout=self._call_seconds)
                await client.get("lasting", node=node, timeout=self._call_seconds)
            except RaftError as error:
                self._failures.append((began, f"{node}: {error.message}"))
            await asyncio.sleep(max(self._random.uniform(0.5, PAUSE_SECONDS_MAX), self._least_pause_seconds))

    def _strike(self, victim: NodeId) -> None:
        sim = self._sim
        outward = [(victim, other) for other in sim.ids if other != victim]
        inward = [(other, victim) for other in sim.ids if other != victim]
        match self._kind:
            case "dead":
                sim.crash(victim, reset=False)
            case "mute" | "deaf":
                for link in outward if self._kind == "mute" else inward:
                    sim.cut(*link)
            case "cannot_dial" | "cannot_be_dialled":
                sim.hub.lasting.closed.update(outward if self._kind == "cannot_dial" else inward)
            case "sends_no_large_frames":
                sim.hub.lasting.frame_limits = dict.fromkeys(outward, LINK_MTU_BYTES)
            case "receives_no_large_frames":
                sim.hub.lasting.frame_limits = dict.fromkeys(inward, LINK_MTU_BYTES)
            case "lossy" | "very_lossy":
                sim.hub.lasting.losses = dict.fromkeys(outward + inward, 0.3 if self._kind == "lossy" else 0.6)
            case "cut_from_the_leader":
                sim.cut(victim, self._leader)
                sim.cut(self._leader, victim)
            case "crash_loop":
                self._player.spawn(self._crash_again_and_again(victim), "crash loop")
            case "wrong_clock":
                clock = sim.clock_of(victim)
                before = clock.monotonic()
                clock.rate = self._random.choice((0.1, 0.5, 2.0, 10.0))
                clock.offset += before - clock.monotonic()
            case "full_disk":
                sim.disk(victim).full = True
            case "hung_disk":
                sim.disk(victim).hung = True
            case "stalling_disk":
                self._slow_disks([victim], 3.0)
            case "slow_disk":
                self._slow_disks([victim], self._random.uniform(0.5, 1.8))
                self._call_seconds = SLOW_CALL_SECONDS
            case "hung_machine":
                sim.processes[victim].machine.hangs_until = FOR_EVER
            case "slow_machine":
                sim.processes[victim].machine.apply_seconds = self._random.choice((1.0, 4.0, 8.0))
            case "election_on_slow_disks" | "election_with_a_slow_disk":
                count = len(self._followers) if self._kind == "election_on_slow_disks" else 1
                seconds = self._random.uniform(0.5, 1.8)
                self._slow_disks(self._followers[:count], seconds)
                if count == 1:
                    # The others need not wait for this node. They must not write more than its settings let it store.
                    entries_in_a_sync = sim.config.max_payload_entries * sim.config.max_inflight
                    self._least_pause_seconds = len(self._followers) * seconds / entries_in_a_sync
                self._call_seconds = SLOW_CALL_SECONDS
                sim.crash(victim)
            case _:
                raise AssertionError(f"{self._kind} is not a lasting fault")

    def _burden(self) -> None:
        sim = self._sim
        self._call_seconds = SLOW_CALL_SECONDS
        match self._kind:
            case "narrow_links":
                sim.hub.weather.bandwidth, self._large_bytes = self._random.choice(NARROW_LINKS)
            case "slow_followers":
                self._slow_disks(self._followers, self._random.uniform(0.5, 3.0))
            case "slow_disks":
                self._slow_disks(sim.ids, self._random.uniform(0.5, 1.8))
            case "slow_machines":
                seconds = self._random.choice((1.0, 2.5, 4.0, 8.0))
                for node in sim.running:
                    sim.processes[node].machine.apply_seconds = seconds
            case _:
                raise AssertionError(f"{self._kind} is not a burden")

    def _slow_disks(self, nodes: list[NodeId], seconds: float) -> None:
        for node in nodes:
            self._sim.disk(node).at_once = 0.0
            self._sim.disk(node).latency = (seconds, seconds)

    async def _crash_again_and_again(self, node: NodeId) -> None:
        while True:
            if node in self._sim.processes:
                self._sim.crash(node)
            await asyncio.sleep(self._random.uniform(0.2, 2.0))
            await self._player.start(node)
            await asyncio.sleep(self._random.uniform(0.2, 2.0))
