"""Fires the timers of the state machine: the leader proposes their commands when they are due.

The timers themselves are replicated state of the machine, so this service keeps nothing that a new leader would need.
"""

from __future__ import annotations

import asyncio
import logging

from raftkit_core.errors import BadCommand, Fatal, NoSpace, RaftError
from raftkit_core.runtime.raft_core import TICKS_PER_HEARTBEAT, RaftCore
from raftkit_core.services.cluster_time import TICK_SECONDS, TICK_TIMEOUT, ClusterTime
from raftkit_core.services.host import ServiceHost
from raftkit_core.services.writes import Writes
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.util.checkpoint import checkpoint

log = logging.getLogger("raftkit.runtime")

MAX_ROUND = 256
"""Maximum number of commands in a round. A round is proposed at once, and applied before the next one begins."""


def has_timers(machine: RaftStateMachine) -> bool:
    return type(machine).next_due_ms is not RaftStateMachine.next_due_ms


class TimerService:
    """The background job that proposes due timers while this node leads."""

    def __init__(self, host: ServiceHost, core: RaftCore, time: ClusterTime, writes: Writes) -> None:
        self._core = core
        self._machine = core.worker.machine
        self._time = time
        self._writes = writes
        self._heartbeat = core.engine.config.heartbeat_interval
        self._has_warned = False
        if has_timers(self._machine):
            host.run(self.run, "timers")

    async def run(self) -> None:
        """Run until the node stops. Raises: what the machine's timer methods raise."""
        while True:
            try:
                await asyncio.sleep(await self._step())
            except Fatal:
                return
            except RaftError:  # the leadership has ended, or the node is overloaded
                await asyncio.sleep(self._heartbeat)

    async def _step(self) -> float:
        """Fire what is due, and return the seconds to wait before the next step."""
        core, worker = self._core, self._core.worker
        core.check_running()
        pause = self._heartbeat / TICKS_PER_HEARTBEAT
        if not self._is_in_charge():
            return self._heartbeat
        index, due_ms = await worker.between_batches(lambda: (worker.applied_index, self._machine.next_due_ms()))
        if due_ms is None:
            await worker.wait_applied(index + 1)
            return pause
        if due_ms <= self._time.now_ms():
            await self._fire_due()
        await self._time.refresh(round(TICK_SECONDS * 1000), TICK_TIMEOUT)
        left_ms = due_ms - self._time.now_ms()
        return min(left_ms / 1000, pause) if left_ms > 0 else pause

    def _is_in_charge(self) -> bool:
        """Whether this node leads, and has applied everything that earlier leaders committed."""
        core, noop = self._core, self._core.engine.noop_log_id
        return noop is not None and core.worker.applied_index >= noop.index and core.isolated is None

    async def _fire_due(self) -> None:
        """Propose the due commands in rounds, until none is left.

        Every node applies a round in one step of its event loop. So rounds grow only while they take little longer than
        a round of one command, whose time is mostly that of disk and network. Slow commands then cause no election.
        """
        core = self._core
        limit, single, has_space = 1, 0.0, core.write_limit.refusal is None
        while self._is_in_charge():
            commands = await core.worker.between_batches(
                lambda: self._machine.due_commands(self._time.now_ms(), limit, has_space)  # noqa: B023 - runs at once
            )
            if not commands:
                return
            began = core.clock.monotonic()
            try:
                results = await self._writes.append_commands(commands, TICK_TIMEOUT)
            except BadCommand as error:
                if not self._has_warned:
                    self._has_warned = True
                    log.warning("%s: the command of a timer cannot be written: %s", self._machine.name, error)
                raise
            if has_space and any(isinstance(each, NoSpace) for each in results):
                has_space = False
            elif any(isinstance(each, RaftError) for each in results):
                return
            seconds = core.clock.monotonic() - began
            single = seconds if limit == 1 else min(single, seconds)
            if seconds - single < self._heartbeat / 2:
                limit = min(2 * limit, MAX_ROUND)
            elif seconds - single > core.engine.config.election_timeout_min / 2:
                limit //= 2  # a smaller delay may be mere jitter, which must not shrink the rounds
            await checkpoint()
