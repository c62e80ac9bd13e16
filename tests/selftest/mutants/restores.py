"""Mutants in the restore of a running cluster."""

from typing import Any

from raftkit_core.engine.handlers.restore import RestoreHandler
from raftkit_core.runtime import recovery
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.log_id import LogId
from selftest.mutants.mutant import Original, around, instead_of, mutant


@mutant("restore-without-a-pin", "safety", "runtime", profile="restores")
@instead_of(RestoreHandler, "pin")
def _(self: RestoreHandler, period: int, now: float) -> Any:
    """The other nodes can elect a leader while the former one installs a backup."""
    return self._parts.state.membership.effective.log_id


@mutant("evicted-session-still-writes", "safety", "runtime", profile="restores")
@around(SystemMachine, "without_sessions")
def _(original: Original[SystemMachine], self: SystemMachine, log_id: LogId) -> SystemMachine:
    """After a restore, a holder's session is only evicted, so its writes change the restored data."""
    made = original(self, log_id)
    for session in self.sessions.newer_than(0):
        made.sessions.open(LogId(log_id.leader_id, session), self.sessions.ttl_ms(session))
        made.sessions.evict(session)
    return made


@mutant("restore-frees-locks", "safety", "runtime", profile="restores")
@around(SystemMachine, "without_sessions")
def _(original: Original[SystemMachine], self: SystemMachine, log_id: LogId) -> SystemMachine:
    """A lock is granted after a restore, while its former holder still works."""
    made = original(self, log_id)
    made.places = self.places.held_under({})
    return made


@mutant("loaded-backup-is-not-recognised", "liveness", "runtime", profile="restores")
@instead_of(recovery, "_is_loaded_backup")
def _(*_: object) -> bool:
    """A node with a durable state machine cannot start after it has crashed between loading and publishing a backup."""
    return False
