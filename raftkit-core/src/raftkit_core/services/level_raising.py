"""Enables new features after a rolling upgrade. A state machine's feature version (level) decides which behaviour all
nodes use; it is raised automatically once every member runs code that supports the next one.

First every member writes a newer format number to its storage, so that older releases, which would ignore the new
level, refuse to open it. Then the leader proposes the new level. Once that is applied, each node builds a snapshot and
purges older entries, so that later releases need not support them.

A new cluster begins at the newest level of ``system/1``. For a cluster's only member with a replicated class, the
minute before a level rises also passes while it is stopped, counted from its first stop under the new release. So a
program that always ends sooner gets the level at a later start.
"""

import asyncio
import logging
from contextlib import suppress

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import Fatal, RaftError
from raftkit_core.requests.controls import Trigger
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.events import EventLog
from raftkit_core.runtime.views import LogView
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.system.commands import RaiseLevel
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.system.machine import SYSTEM_MACHINE, system_payload
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of, next_index
from raftkit_core.types.operations import LevelsPrepared, PrepareLevels
from raftkit_core.util.timeouts import bounded, within

log = logging.getLogger("raftkit.runtime")

SETTLING_SECONDS = 60.0
"""Seconds for which the leader waits before it raises the feature version of one of raftkit's own state machines, once
every member supports the next version, unless a caller needs it earlier. Until then, a node that fails after its
upgrade can be downgraded to its former release."""
RAISE_SECONDS = 5.0
"""Timeout in seconds for each step of raising a feature version; a failed attempt is retried."""
LEVEL_POLL_SECONDS = 0.02
START_SECONDS = 60.0
"""The longest time for which the start of a cluster's only member waits for its replay and its feature versions."""


class LevelRaising:
    """A background task that raises the cluster's feature versions. It ends when they are the newest that this node's
    code supports."""

    def __init__(
        self, host: ServiceHost, core: LogView, levels: ClusterLevels, identity: Identity, events: EventLog
    ) -> None:
        self._core = core
        self._levels = levels
        self._identity = identity
        self._host = host
        self._events = events
        self._trigger = Trigger(core)
        self._found = core.engine.state.committed
        """Commit index at the start of this process."""
        self._found_last = core.engine.state.log.last_index
        self._known_since: dict[str, float] = {}
        """For each of raftkit's own state machines, the time at which this leader first saw that all members support a
        higher feature version."""
        self._asked = 0
        """Log index of the last ``RaiseLevel`` entry for which a snapshot was requested."""
        host.handle(PrepareLevels, self.prepare, LevelsPrepared)
        host.run(self._run, "levels")
        host.on_close(self._close)

    async def _close(self) -> None:
        """For a replicated class, do what a program that ran for less than a heartbeat interval has left undone. Other
        state machines may hang, and must not delay the stop."""
        if not isinstance(self._core.worker.machine, ClassMachine):
            return
        await self.catch_up_alone(RAISE_SECONDS)
        core = self._core
        node = f"node {self._core.engine.config.id}"
        if self._can_record():
            await bounded(self.record(), RAISE_SECONDS, f"{node}: saving its levels")
        level = self._levels.next().get(SYSTEM_MACHINE) if core.leads_alone else None
        if level and self._settling_since(level) is None:
            # A program that always ends within ``SETTLING_SECONDS`` must get the newer rules for its class too.
            saving = core.writer.in_turn(lambda: self._identity.save_settling(level, int(core.clock.wall())))
            await bounded(saving, RAISE_SECONDS, f"{node}: saving its levels")

    def _settling_since(self, level: int | None) -> int | None:
        """The wall-clock time from which an earlier process has waited for ``level`` of the system machine."""
        awaited, since = self._identity.current.settling or (0, 0)
        return since if awaited == level else None

    @property
    def is_behind_alone(self) -> bool:
        """Whether this node is its cluster's only member, and a feature version may rise now, or the replay of a
        replicated class is unfinished, so that it may still refuse the code."""
        worker = self._core.worker
        is_replaying = isinstance(worker.machine, ClassMachine) and worker.applied_index < self._found_last
        return self._core.leads_alone and (is_replaying or bool(self._due(self._levels.next())))

    async def catch_up_alone(self, timeout: float = START_SECONDS) -> None:
        """Raise the feature versions, and wait while :attr:`is_behind_alone`. The task must not run meanwhile."""
        now = asyncio.get_running_loop().time
        deadline = now() + timeout
        with suppress(Fatal):
            while self.is_behind_alone and now() < deadline:
                is_replayed = self._core.worker.applied_index >= self._found_last
                if self._core.engine.is_leader and is_replayed and (raised := self._due(self._levels.next())):
                    await self._raise(raised, deadline - now())
                await asyncio.sleep(LEVEL_POLL_SECONDS)

    async def _run(self) -> None:
        """Once per heartbeat interval, take the next step of raising the feature versions, until no step is left."""
        await self._core.worker.wait_applied(0)  # a node without a cluster has nothing to do
        while self._core.fatal is None:
            if await self._is_done():
                return
            await asyncio.sleep(self._core.config.heartbeat_interval_ms / 1000)

    async def _is_done(self) -> bool:
        levels = self._levels
        engine = self._core.engine
        await self.record()
        if engine.is_leader and (raised := self._due(levels.next())):
            await self._raise(raised, RAISE_SECONDS)
        return self._is_compacted() and levels.are_stored and levels.are_newest

    def _can_record(self) -> bool:
        """Whether there are unsaved feature versions, and a quorum works with this code: something was committed since
        this process started, or its stored types are recorded. Saving them earlier could lock out the older release
        that the cluster still needs."""
        core = self._core
        machine = core.worker.machine
        has_committed = index_of(core.engine.state.committed) > index_of(self._found)
        is_recorded = (
            isinstance(machine, EffectMachine) and machine.stored_types == core.worker.system.stored_types != {}
        )
        return core.fatal is None and (has_committed or is_recorded) and not self._levels.are_stored

    async def record(self) -> None:
        """Save the feature versions and this code's types in the storage, if that is due. Raises: Fatal."""
        levels = self._levels
        engine = self._core.engine
        if self._can_record():
            # The replay may still refuse this code, and the earlier code must then start again.
            await self._core.worker.wait_applied(index_of(engine.state.committed))
            stored = levels.to_store()
            await self._core.writer.in_turn(lambda: self._identity.save_levels(stored))
            for name, level in levels.stored(stored).items():
                levels.needed.discard(name)
                if not self._core.worker.system.raised_at(name):
                    continue  # The cluster was created with this feature version, so there is no upgrade to report.
                text = f"{name} has risen to level {level}; older releases no longer start on this data"
                log.warning("node %s: %s", engine.config.id, text)
                self._events.add("level", f"sees that {text}")

    def _due(self, raised: dict[str, int]) -> dict[str, int]:
        """Return those of the possible new feature versions in ``raised`` that may be proposed now. Raftkit's own state
        machines are left out until ``SETTLING_SECONDS`` have passed, unless a caller needs the new version."""
        levels = self._levels
        now = self._core.clock.monotonic()
        machine = self._core.worker.machine
        if isinstance(machine, ClassMachine) and machine.wanted_system_level > machine.system_level:
            levels.needed.add(SYSTEM_MACHINE)
        self._known_since = {name: self._known_since.get(name, now) for name in raised if name in levels.built_in}
        settling = {name for name, since in self._known_since.items() if now - since < SETTLING_SECONDS} - levels.needed
        if self._has_settled_earlier(raised.get(SYSTEM_MACHINE)):
            settling.discard(SYSTEM_MACHINE)
        return {name: level for name, level in raised.items() if name not in settling}

    def _has_settled_earlier(self, level: int | None) -> bool:
        """Whether the wait for ``level`` of the system machine, begun by an earlier process of the only member, is
        over. During an alarm it starts again, because the snapshot that follows would make a wrong state permanent."""
        core = self._core
        since = self._settling_since(level)
        if since is None or not core.leads_alone or core.clock.wall() - since < SETTLING_SECONDS:
            return False
        return core.worker.replay_check is None or core.worker.replay_check.alarm is None

    async def reach_system_level(self, level: int, timeout: float) -> None:
        """Leader only: raise the feature version of the system machine (raftkit's state machine for sessions and locks)
        to ``level``, if it is lower.

        Raises: LevelTooLow if a member does not support that version, or it is not reached within ``timeout``.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while self._core.worker.system.level(SYSTEM_MACHINE) < level:
            self._levels.check_locks(level, must_be_reached=loop.time() >= deadline)
            self._levels.needed.add(SYSTEM_MACHINE)
            await asyncio.sleep(LEVEL_POLL_SECONDS)
            self._core.check_running()

    async def _raise(self, raised: dict[str, int], apply_timeout: float) -> None:
        members = tuple(self._core.engine.effective.nodes)
        try:
            await asyncio.gather(*(self._prepare(member, raised) for member in members))
            proposed = await self._core.external(lambda engine, now: self._propose(engine, members, raised, now))
            if proposed is not None:
                applied = self._core.worker.wait_applied(proposed.index)
                await within(applied, apply_timeout, "the raise of a level")
        except (RaftError, TimeoutError) as error:
            self._core.check_running()
            log.info("the cluster's level cannot rise yet: %s", error)

    async def _prepare(self, member: NodeId, raised: dict[str, int]) -> None:
        if member != self._core.engine.config.id:
            self._levels.unprepared.add(member)
        await self._host.ask(member, PrepareLevels(raised), RAISE_SECONDS)
        self._levels.unprepared.discard(member)

    async def prepare(self, request: PrepareLevels, timeout: float) -> LevelsPrepared:
        """Write a newer format number to this node's storage before the feature versions rise, so that older releases
        refuse to open it. Raises: LevelMismatch if this code does not support the requested versions."""
        self._levels.check_known(request.levels)
        await self._core.writer.in_turn(self._identity.save_format)
        return LevelsPrepared()

    def _propose(self, engine: Engine, members: tuple[NodeId, ...], raised: dict[str, int], now: float) -> LogId | None:
        """Propose the entries that raise the feature versions, unless the membership has changed since ``members``
        confirmed that they support them. Returns the first log id, or None if nothing was proposed."""
        if members != tuple(engine.effective.nodes):
            return None
        payloads = [system_payload(RaiseLevel(name, level)) for name, level in raised.items()]
        proposed = engine.handle_client_write(payloads, now)
        return proposed if isinstance(proposed, LogId) else None

    def _is_compacted(self) -> bool:
        """Whether the log is purged past the last ``RaiseLevel`` entry; if not, start the snapshot or purge that is
        needed."""
        worker, log = self._core.worker, self._core.engine.state.log
        raised = max(worker.system.raised_at(name) for name in self._levels.names)
        if not raised or raised < next_index(log.purged):
            return True
        snapshot = self._core.engine.state.snapshot
        if worker.machine.durable or (snapshot is not None and index_of(snapshot.last_log_id) >= raised):
            self._trigger.purge_log(raised)
        elif self._asked < raised:
            self._asked = raised
            self._trigger.snapshot()
        return False
