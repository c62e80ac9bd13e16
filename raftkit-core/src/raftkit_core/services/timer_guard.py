"""Keeps a timer whose command ends the process from ending one leader after another.

Where only the leader runs commands, such a command leaves nothing in the log. So a leader first commits that it begins
a timer which an earlier leader may have died of. If the next leader finds that mark, it puts the timer off.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Any

from raftkit_core.replicated.machine import LeaderMachine
from raftkit_core.replicated.timers import Fire, Timer
from raftkit_core.services.cluster_time import TICK_SECONDS
from raftkit_core.state_machine.interface import RaftStateMachine


class TimerGuard:
    """Chooses the commands for the timers that are due. A leader's round has at most ``round_size`` of them."""

    def __init__(self, round_size: int) -> None:
        self._round_size = round_size
        self._term = self._inherited_left = 0
        self._inherited_until_ms = 0.0
        self._begun = 0
        """The number of the timer that this node has marked last, in this term and this process."""

    def follow(self, term: int, time_ms: int) -> None:
        """Note that this node leads in ``term``. The last leader's cluster time was up to a tick ahead of its log."""
        if term != self._term:
            self._term, self._begun = term, 0
            self._inherited_left, self._inherited_until_ms = self._round_size, time_ms + 2000 * TICK_SECONDS

    def due_commands(self, machine: RaftStateMachine, time_ms: int, limit: int, has_space: bool) -> Sequence[Any]:
        """As ``machine.due_commands``. A suspect timer takes two rounds of its own: its mark, and its command."""
        commands = machine.due_commands(time_ms, limit, has_space)
        if not commands or not isinstance(machine, LeaderMachine) or not machine.runs_on_leader:
            return commands
        first, *others = machine.timers.due_timers(time_ms, limit, has_space)
        if not self._is_suspect(first):
            return commands[: 1 + len(list(takewhile(lambda timer: not self._is_suspect(timer), others)))]
        if not first.is_begun:
            self._begun = first.number
            self._inherited_left -= 1
            return [Fire(first.key, begins=True)]
        if first.number == self._begun:
            return commands[:1]
        return [Fire(first.key, failure=f"a leader stopped while it ran {first.method}()")]

    def _is_suspect(self, timer: Timer) -> bool:
        is_inherited = self._inherited_left > 0 and timer.due_ms <= self._inherited_until_ms
        return is_inherited or timer.is_begun or timer.failures > 0
