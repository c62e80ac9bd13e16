"""Plays a scenario (timed faults and client operations) on a simulated cluster of whole nodes, and checks that the
cluster recovers.
"""

import asyncio
import gc
import itertools
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from random import Random
from typing import Any

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import RaftError, WaitTimeout
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.testing.linearizability import History
from raftkit_core.testing.simulation.faults import FaultPlayer
from raftkit_core.testing.simulation.runtime_scenario import RuntimeScenario, plan
from raftkit_core.testing.simulation.script import LEADER, RuntimeAction, Weather
from raftkit_core.testing.simulation.sim_checks import rule_of
from raftkit_core.testing.simulation.sim_locks import LOCK_WAIT_SECONDS
from raftkit_core.testing.simulation.sim_machine import MakeOn
from raftkit_core.testing.simulation.simulation import Simulation
from raftkit_core.testing.virtual_time import VirtualDeadlock, VirtualTimeLoop
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Delete
from selftest.nodes.autopilot import SimAutopilot
from selftest.nodes.damage import SimDamage, Supervisor
from selftest.nodes.durable_machines import RELEASES, CheckpointKv, DeferringKv, DurableKv
from selftest.nodes.keys import KEY_OPERATIONS, SimKeys
from selftest.nodes.lasting import LastingFault
from selftest.nodes.restores import SimRestores
from selftest.nodes.soundness import SimSoundness
from selftest.nodes.timers import Alarms, SimTimers
from selftest.report import SeedReport, Violation

RING = "runtime"
GRACE_TURNS = 50
"""How often the final check for leftover tasks yields to the asyncio event loop, so that cancelled tasks can end."""
TIMER_OPERATIONS = frozenset({"set_timer", "cancel_timer", "read_time"})
CLIENT_OPERATIONS = (
    TIMER_OPERATIONS
    | KEY_OPERATIONS
    | frozenset(
        {"put", "put_once", "get", "lease_get", "cas", "delete", "abandon", "put_counted", "count", "lock", "evict"}
    )
)
REPORT_SECONDS = 20
CALM_SECONDS = 2.5
"""Seconds that the cluster keeps running after the faults have ended, if its recovery is not checked."""
LEVEL_SWITCH_SECONDS = 10.0
"""Seconds within which the cluster must switch to the newest feature version after the last upgrade (rule V15)."""
ALARM_SECONDS = 5.0
"""Seconds within which a diverged state must raise an alarm (rule V20)."""
RUN_END_SECONDS = 300.0
"""Seconds after its last fault within which a run must end (rule V10)."""
SHORT_TTL_MS = 2000
"""At the end of a run, the check for session expiry waits only for sessions with at most this time to live."""
HEAL_TIMEOUTS = 30
"""Limit for V1: all members must converge within this multiple of (lease + largest election timeout)."""
_ON_DISK: dict[str, MakeOn] = {"durable-kv": DurableKv, "deferring-kv": DeferringKv, "checkpoint-kv": CheckpointKv}


class RuntimeRun:
    """Plays the faults and client operations of ``scenario`` once, on a simulated cluster of its own (``sim``)."""

    def __init__(self, scenario: RuntimeScenario) -> None:
        self.scenario = scenario
        releases = RELEASES.get(scenario.machine, ())
        self.sim = Simulation(
            scenario.seed,
            scenario.node_ids,
            voters=scenario.voters,
            config=scenario.make_config(),
            machine=Alarms if scenario.machine == "timers" else KvStateMachine,
            machine_on=releases[0] if releases else _ON_DISK.get(scenario.machine),
            faults=lambda sim: self._prepare(),
        )
        self.sim.session_ttl_ms = scenario.session_ttl_ms
        self.player = (Supervisor if scenario.profile == "damage" else FaultPlayer)(self.sim, Weather(), scenario.disks)
        self.player.releases.all = releases
        self.timers = SimTimers(self.sim) if scenario.machine == "timers" else None
        self.keys = SimKeys(self.sim) if any(action.kind in KEY_OPERATIONS for action in scenario.actions) else None
        self.autopilot = SimAutopilot(self.sim, self.player) if scenario.autopilot else None
        if scenario.profile == "soundness":
            self.autopilot = SimSoundness(self.sim, self.player, is_durable=scenario.machine == "durable-kv")
        elif isinstance(self.player, Supervisor):
            self.autopilot = SimDamage(self.sim, self.player)
        self.restores = SimRestores(self.sim, self.player) if scenario.profile == "restores" else None
        self._values: dict[str, str | None] = {}
        self._disabled: list[NodeId] = []
        """The nodes that the ending has stopped, muted or deafened."""

    def _prepare(self) -> None:
        self.player.calm_disks()
        if self.autopilot is not None:
            self.autopilot.prepare()

    # --- the run ----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Play the scenario and check the cluster. Raises: AssertionError for a violation."""
        sim = self.sim
        work = sim.loop.create_task(self._play(), name="scenario")
        # Cancel the run at the first violation, because later ones may be mere consequences of it.
        sim.oracle.on_breach = lambda: _later(work.cancel)
        try:
            with (
                self.autopilot.small_limits() if isinstance(self.autopilot, SimDamage) else nullcontext(),
                self.restores.short_pause() if self.restores else nullcontext(),
            ):
                await asyncio.wait([work])
        finally:
            work.cancel()
            await self.player.stop()
            await sim.close()
        if not work.cancelled():
            work.result()
        await self._nothing_is_left()
        sim.require_unbroken()

    async def _play(self) -> None:
        sim = self.sim
        await sim.leader()
        await sim.eventually(lambda: sim.agreed(), "the first calm")
        if not self.scenario.spares and any(action.kind == "lock" for action in self.scenario.actions):
            # Take one lock before any fault. The first lock makes raftkit's built-in state machine switch to a newer
            # feature version, which is possible only while every member responds.
            await sim.clients.locks.count(sim.client("first"), "k0", 0.0)
        if self.timers is not None:
            self.timers.follow()
        if self.autopilot is not None:
            await self.autopilot.begin()
        self.player.weather = self.scenario.weather
        self.player.set_weather()
        await self._act()
        if self.scenario.ends_early or (isinstance(self.autopilot, SimSoundness) and not self.autopilot.can_recover):
            await self._calm_down()
            await asyncio.sleep(CALM_SECONDS)
        else:
            await self._recover()
        sim.check_states()
        if self.player.releases.all and not self.scenario.ends_early and not sim.config.hold_levels:
            await self._divergence_is_noticed()
        if self.scenario.lasting and not self.scenario.ends_early:
            await self._outlast_a_fault()

    async def _outlast_a_fault(self) -> None:
        """The fault must be the only one, and the other voters must be a quorum."""
        sim = self.sim
        if not self.player.lost and len(self._last_voters()) >= 3:
            await self._reports_of_earlier_faults_end()
            leader = await sim.eventually(sim.agreed, "V1 everybody holds the same")
            await LastingFault(sim, self.player, self.scenario.lasting, leader).check()

    async def _reports_of_earlier_faults_end(self) -> None:
        """For some probes after a fault of the leader's links has ended, followers still report it. The leader may
        then step down for that fault."""
        sim = self.sim
        for seconds in range(REPORT_SECONDS):
            statuses = [await sim.raft(node).status() for node in sim.running]
            if not any(status.vitals.leader_fault for status in statuses):
                if seconds:
                    await asyncio.sleep(2)  # until the leader has heard that too
                return
            await asyncio.sleep(1)
        raise AssertionError(f"V1 a fault of the leader is still reported after {REPORT_SECONDS} s; {sim.describe()}")

    async def _nothing_is_left(self) -> None:
        """S29: all tasks of all nodes have ended."""
        for _ in range(GRACE_TURNS):
            if len(asyncio.all_tasks()) == 1:
                return
            await asyncio.sleep(0)
        left = sorted(task.get_name() for task in asyncio.all_tasks() if task is not asyncio.current_task())
        self.sim.oracle.breach("S29", "", f"{len(left)} tasks are left: {', '.join(left[:5])}")

    async def _act(self) -> None:
        sim = self.sim
        began = sim.now
        clients: dict[str, list[RuntimeAction]] = {}
        faults: list[RuntimeAction] = []
        for action in self.scenario.actions:
            if action.kind in CLIENT_OPERATIONS:
                clients.setdefault(action.client, []).append(action)
            else:
                faults.append(action)
        for number, name in enumerate(sorted(clients)):
            sim.client(name).session_name = f"s{number // 4}"
        for name, mine in clients.items():
            self.player.spawn(self._be_client(name, mine, began), f"client {name}")
        for action in faults:
            await self._until(began + action.at_s)
            sim.require_unbroken()
            special = self.autopilot or self.restores
            (special if special and action.kind in special.plays else self.player).do(action)
        await self._until(began + self.scenario.seconds)
        sim.require_unbroken()

    async def _until(self, at: float) -> None:
        if at > self.sim.now:
            await asyncio.sleep(at - self.sim.now)

    async def _be_client(self, name: str, actions: list[RuntimeAction], began: float) -> None:
        client = self.sim.client(name)
        for action in actions:
            await self._until(began + action.at_s)
            if self.sim.now > began + self.scenario.seconds:
                return
            await self._call(client, action)

    async def _call(self, client: Any, action: RuntimeAction) -> None:
        action = self.restores.with_key(action) if self.restores else action
        node = self._asked(action)
        options: dict[str, Any] = {"node": node, "timeout": self.scenario.patience_s}
        with suppress(RaftError):
            if action.kind in TIMER_OPERATIONS:
                if self.timers is not None:  # shrinking may have replaced the machine
                    await self.timers.call(action, **options)
            elif self.keys is not None and action.kind in KEY_OPERATIONS:
                job = self.keys.call(action, **options)
                if action.kind in ("hold_lease", "renew_lease"):  # these take seconds, in which the client goes on
                    self.player.spawn(job, f"lease of {action.client}")
                else:
                    await job
            elif action.kind == "put":
                await client.put(action.key, action.value, **options)
            elif action.kind == "put_once":
                await client.put_once(action.key, action.value, timeout=self.scenario.patience_s)
            elif action.kind == "put_counted":
                await client.put_counted(action.key, action.value, **options)
            elif action.kind == "count":
                await client.count(**options)
            elif action.kind == "lock":
                with suppress(TimeoutError):
                    async with asyncio.timeout(action.pick % 40 / 1000 if action.pick % 5 == 0 else None):
                        await self.sim.clients.locks.count(client, action.key, action.for_s)
            elif action.kind == "evict":
                await self.sim.clients.locks.evict(client, action.pick)
            elif action.kind == "abandon":
                await client.leave_session(close=action.pick % 3 == 0, when_late=action.pick % 3 == 1)
            elif action.kind == "delete":
                await client.delete(action.key, **options)
            elif action.kind == "cas":
                await client.cas(action.key, self._values.get(action.key), action.value, **options)
            else:
                policy = ReadPolicy.LEASE if action.kind == "lease_get" else ReadPolicy.READ_INDEX
                found = await client.get(action.key, policy, **options)
                self._values[action.key] = None if found is None else found.decode()

    def _asked(self, action: RuntimeAction) -> NodeId:
        """Choose the node that a client sends ``action`` to: any node, or for ``LEADER`` one that believes it leads."""
        copies = self.sim.copies.up
        ids = self.sim.ids + copies
        if action.node == LEADER:
            up = self.sim.running + copies
            ids = [node for node in up if self.sim.inside(node).engine.is_leader] or ids
        return ids[action.pick % len(ids)]

    # --- the end ----------------------------------------------------------------------------------------------------

    async def _calm_down(self) -> None:
        """End all faults and start all nodes."""
        player = self.player
        await player.copies.finish()
        await player.missed_rejoin.finish()
        await player.stop()
        await self.sim.forget_late_copies()
        self.sim.heal()
        player.weather = Weather()
        player.set_weather()
        player.calm_disks()
        player.supervise()
        for node in self.sim.ids:
            await player.start(node)

    async def _recover(self) -> None:
        """End all faults. Check that the nodes converge and serve again, even with only a quorum (V1 to V4)."""
        sim = self.sim
        player = self.player
        await self._calm_down()
        if self.autopilot is not None:
            await self.autopilot.check_ending()
            if self.autopilot.is_beyond_repair:
                return
        core = await self._core()
        present = [node for node in core if node not in self.player.lost]
        config = sim.config
        limit = HEAL_TIMEOUTS * (config.leader_lease_ms + config.election_timeout_max_ms) / 1000
        writing = None if self.scenario.quiet else asyncio.ensure_future(self._keep_writing())
        began = sim.now
        try:
            look = sim.leader_now if writing is not None else partial(sim.agreed, present)
            leader = await sim.eventually(look, "V1 everybody holds the same", limit)
        except WaitTimeout as error:
            raise AssertionError(f"V1 {error}") from None
        finally:
            if writing is not None:
                writing.cancel()
                await asyncio.wait([writing])
        sim.trace.event("healed", leader, f"{sim.now - began:.3f}")
        sim.trace.seen("healed")
        await self._serves()
        if writing is not None:
            await sim.eventually(lambda: sim.agreed(present), "V1 everybody holds the same", limit)
        if self.timers is not None:
            await self.timers.check_ending(present)
        elif self.scenario.ending == "all" and {*sim.ids} <= {*sim.effective(leader).membership.nodes} - {*player.lost}:
            await self._locks_are_free()
        if self.keys is not None:
            await self.keys.check_ending(present)
        if self.scenario.session_ttl_ms <= SHORT_TTL_MS:
            await self._abandoned_sessions_end()
        if player.releases.all and len(core) == len(sim.ids) and not player.lost:
            sim.check_states()  # compare the states while nodes still run different releases
            await self._upgrade_everybody()
            await sim.eventually(sim.agreed, "V1 everybody holds the same", limit)

    async def _upgrade_everybody(self) -> None:
        """Upgrade every node, one by one. V15: the cluster must then switch to the newest level (feature version)."""
        sim, operator = self.sim, self.player
        for node in sim.ids:
            if operator.releases._of.get(node, 0) < len(operator.releases.all) - 1:
                operator.releases._of[node] = len(operator.releases.all) - 1
                if node in sim.processes:
                    sim.crash(node)
                await operator.start(node)
        if sim.config.hold_levels:
            return
        try:
            await sim.eventually(
                lambda: sim.oracle.levels.reached == len(operator.releases.all),
                "the newest level",
                LEVEL_SWITCH_SECONDS,
            )
        except WaitTimeout as error:
            raise AssertionError(f"V15 {error}") from None

    async def _divergence_is_noticed(self) -> None:
        """V20: corrupt one member's state with an extra key, and check that every member of the core raises an alarm.

        Sometimes a command then deletes the key, so that the members return different results. Otherwise they can
        notice only that the digests of their states differ.
        """
        sim, random = self.sim, Random(f"{self.scenario.seed}/divergence")
        leader = await sim.leader()
        peers = sim.raft(leader).metrics().value.replication or {}
        heard = [node for node in sim.running if node in peers and node not in self._disabled]
        members = [leader, *(node for node in heard if sim.agreed([leader, node]))]
        if len(members) < 2:
            return
        victim = sim.oracle.diverged = random.choice(members)
        machine: Any = sim.machine(victim)
        machine.state.cells["planted"] = (b"", 1)
        if random.random() < 0.5:
            with suppress(RaftError):
                await sim.write(Delete("planted"), node=leader)

        def is_known() -> bool:
            return all(any(alarm.node == victim for alarm in sim.inside(node).alarms) for node in members)

        try:
            await sim.eventually(is_known, f"an alarm about {victim}", ALARM_SECONDS)
        except WaitTimeout as error:
            raise AssertionError(f"V20 {error}") from None
        sim.trace.seen("divergence.noticed")

    async def _locks_are_free(self) -> None:
        """V16: a client gets every lock, after the last holders have finished or their sessions have expired."""
        sim = self.sim
        limit = self.scenario.session_ttl_ms / 1000 * (1 + sim.config.max_clock_drift) + LOCK_WAIT_SECONDS
        try:
            await sim.clients.locks.are_free(sim.client("last"), limit)
        except RaftError as error:
            raise AssertionError(f"V16 {error}; {sim.describe()}") from None

    async def _abandoned_sessions_end(self) -> None:
        """V13: abandoned sessions end within their time to live, plus clock drift and 1 s to commit the expiry."""
        sim = self.sim
        gone = {session.id for session in sim.clients.opened if session.is_closed}
        limit = self.scenario.session_ttl_ms / 1000 * (1 + sim.config.max_clock_drift) + 1.0

        def is_over() -> bool:
            leader = sim.leader_now()
            return leader is not None and not any(map(sim.raft(leader)._core.worker.system.sessions.__contains__, gone))

        try:
            await sim.eventually(is_over, "the end of abandoned sessions", limit)
        except WaitTimeout as error:
            raise AssertionError(f"V13 {error}") from None

    async def _core(self) -> list[NodeId]:
        """Disable the nodes outside one random quorum, if the scenario's ``ending`` says so, and return the rest.

        The disabled nodes stay down, cannot send, or cannot receive. The returned nodes must recover without them.
        """
        sim = self.sim
        ending = self.scenario.ending
        if ending == "all" or self.player.lost:
            return list(sim.ids)
        voters = self._last_voters()
        if not voters:
            return list(sim.ids)
        random = Random(f"{self.scenario.seed}/core")
        core = sorted(random.sample(voters, len(voters) // 2 + 1))
        sim.trace.event("fault", "", ("core", core))
        sim.trace.seen(f"ending.{ending}")
        self._disabled = [node for node in sim.ids if node not in core]
        for node in self._disabled:
            if ending == "core_dead":
                if node in sim.processes:
                    sim.crash(node, reset=False)
            else:
                for other in sim.ids:
                    if other != node:
                        sim.cut(*((node, other) if ending == "core_mute" else (other, node)))
        return core

    def _last_voters(self) -> list[NodeId]:
        """The voters, if all running nodes agree on them; else an empty list."""
        found: dict[Any, None] = {}
        for node in self.sim.running:
            configs = self.sim.inside(node).engine.effective.configs
            if configs:
                found[configs] = None
        first: Any = next(iter(found), ())
        return list(first[0]) if len(found) == len(first) == 1 else []

    def _key(self, name: str) -> str:
        return self.restores.key_of(name) if self.restores else name

    async def _keep_writing(self) -> None:
        client = self.sim.client("writer")
        for number in itertools.count(1):
            with suppress(RaftError):
                if self.timers is None:
                    await client.put(self._key("end"), f"w{number}", timeout=1.0)
                elif (leader := self.sim.leader_now()) is not None:
                    await self.timers.set(leader, 1.0)
            await asyncio.sleep(0.1)

    async def _serves(self) -> None:
        """V2: ten writes and ten reads succeed in time."""
        sim = self.sim
        began = sim.now
        client = sim.client("last")
        config = sim.config
        limit = 10 * (config.leader_lease_ms + config.election_timeout_max_ms) / 1000
        done = 0
        while done < 10:
            leader = sim.leader_now()
            try:
                if leader is None:
                    raise WaitTimeout("nobody leads")
                # A leader that was just removed may never answer, so use a short timeout that leaves time to retry.
                if self.timers is None:
                    await client.put(key := self._key("last"), f"l{done}.{sim.now:.3f}", node=leader, timeout=limit / 5)
                    await client.get(key, node=leader, timeout=limit / 5)
                else:
                    await self.timers.set(leader, limit / 5)
                    await self.timers.read_time(leader, limit / 5)
                done += 1
            except RaftError as error:
                if sim.now - began > limit:
                    raise AssertionError(
                        f"V2 only {done} of 10 writes within {limit:g} s: {error}; {sim.describe()}"
                    ) from None
                await asyncio.sleep(0.1)


def _later(do: Callable[[], object]) -> None:
    asyncio.get_running_loop().call_soon(do)


def run(scenario: RuntimeScenario) -> SeedReport:
    """Play ``scenario`` on an event loop of its own. A violated rule is returned in the report, not raised."""
    return run_with_history(scenario)[0]


def run_seed(seed: int, profile: str = "mixed", *, seconds: float = 10.0) -> SeedReport:
    return run(plan(seed, profile, seconds=seconds))


def run_with_history(scenario: RuntimeScenario) -> tuple[SeedReport, History]:
    """Like :func:`run`, but also return the recorded requests and responses of all clients."""
    made = RuntimeRun(scenario)
    sim = made.sim
    violation: Violation | None = None
    unhandled: list[str] = []
    loop = VirtualTimeLoop()
    loop.ends_at = scenario.seconds + RUN_END_SECONDS
    loop.set_exception_handler(lambda _, context: unhandled.append(_described(context)))
    with _quiet():
        try:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                runner.run(made.run())
        except VirtualDeadlock as error:
            violation = Violation("V10", str(error), sim.trace.now())
            # The timeout cancelled all tasks, which can violate further rules. Drop the recorded violations to report
            # V10.
            sim.oracle.breaches.clear()
        except Exception as error:
            violation = Violation.of(error, sim.trace.now())
    if sim.oracle.breaches:
        first = sim.oracle.breaches[0]
        violation = Violation(first.rule, str(first), first.at)
    if violation is None and unhandled:
        violation = Violation("crash", unhandled[0], sim.trace.now())
    judged = made.restores.judged() if made.restores else sim.judged(first_only=True)
    if violation is None and judged.findings:
        first_finding = judged.findings[0]
        violation = Violation(rule_of(first_finding), f"{rule_of(first_finding)} {first_finding}", sim.trace.now())
    operations = judged.operations if made.timers is None else made.timers.judged_rows
    report = SeedReport(
        ring=RING,
        seed=scenario.seed,
        profile=scenario.profile,
        violation=violation,
        trace_hash=sim.trace.hash,
        coverage=dict(sorted(sim.trace.coverage.items())),
        simulated_s=round(sim.trace.now(), 3),
        steps=sim.trace.steps,
        actions=len(scenario.actions),
        operations=operations + (0 if made.keys is None else made.keys.judged),
        undecided=len(judged.undecided),
    )
    return report, sim.history


def _described(context: dict[str, Any]) -> str:
    error = context.get("exception")
    return f"{context.get('message')}: {type(error).__name__}: {error}" if error is not None else str(context)


@contextmanager
def _quiet() -> Iterator[None]:
    """Disable garbage collection, whose timing is not deterministic. Also silence log messages about
    injected faults.
    """
    logs = [logging.getLogger(name) for name in ("raftkit", "raftkit_core")]
    levels = [log.level for log in logs]
    for log in logs:
        log.setLevel(logging.CRITICAL + 1)
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
            gc.collect()
        for log, level in zip(logs, levels, strict=True):
            log.setLevel(level)
