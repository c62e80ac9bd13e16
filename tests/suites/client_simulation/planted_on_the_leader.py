"""A bug for each rule that a leader must keep when it runs the commands. Each is the arguments of ``setattr``."""

from zlib import crc32

from raftkit_core.replicated.encoding.readers import STORED, _Record
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.leader.machine import LeaderMachine
from raftkit_core.replicated.leader.working_copy import WorkingCopy
from raftkit_core.replicated.leader.working_timers import WorkingTimers
from raftkit_core.replicated.schema import Method
from raftkit_core.runtime.effect_entries import EffectEntries
from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.services.classes.leader_runs.copy_keeper import CopyKeeper
from raftkit_core.services.classes.leader_runs.runner import LeaderRuns
from raftkit_core.services.classes.leader_runs.session_forecast import SessionForecast


def around(owner, name):
    """Replace a method by the decorated function, whose first argument is the original."""
    original = getattr(owner, name)
    return lambda bug: (owner, name, lambda *arguments, **named: bug(original, *arguments, **named))


runs_before_it_has_caught_up = (
    CopyKeeper,
    "_has_applied_earlier_entries",
    lambda self: self._core.engine.is_leader and not self.in_flight,
)
compares_effects = LeaderRuns, "_check_of", lambda self, call, effect: crc32(effect, 1)
ignores_the_base = EffectEntries, "_fits", lambda self, base: True
runs_every_retry = SessionForecast, "admits", lambda self, call: True
overlooks_a_close = SessionForecast, "_will_end", lambda self, session, flight: False
ignores_its_divergence = CopyKeeper, "_has_diverged", lambda self: False


@around(RaftCore, "set_isolated")
def admits_writes_in_isolation(original, self, reason):
    original(self, reason)
    self.write_limit.isolation = None


@around(WorkingCopy, "__init__")
def publishes_its_copy(original, self, machine, unapplied):
    original(self, machine, unapplied)
    unapplied.state = self._state


@around(LeaderMachine, "_run_query")
def answers_from_its_copy(original, self, method, query):
    committed = self._state
    self._state = self._unapplied.state if self._unapplied.effects else committed
    try:
        return original(self, method, query)
    finally:
        self._state = committed


@around(LeaderRuns, "_keep")
def keeps_a_refused_command(original, self, copy, *rest):
    copy.undo = copy.keep
    try:
        return original(self, copy, *rest)
    finally:
        del copy.undo


@around(Method, "call")
def sends_defaults(original, self, *arguments):
    call = original(self, *arguments)
    return self.with_defaults(call) if self.name == "place" else call


@around(WorkingTimers, "changes")
def omits_removals(original, self):
    """Only now and then, or the timer would fire without end."""
    changes, last_id = original(self)
    return [(key, timer) for key, timer in changes if timer or self._unapplied.kept % 2], last_id


@around(WorkingCopy, "_take_timer")
def drops_unknown_timers(original, self, fire, time_ms):
    call = original(self, fire, time_ms)
    if self.fired and not hasattr(self._machine.state, self.fired.method.partition(".")[0]):
        self._timers.taken = self.fired.key, None
        self._timers.roll_back()
    return call


@around(_Record, "build")
def validates_stored_records(original, self, *arguments):
    record = original(self, *arguments)
    return self.run_code(record, STORED) if self._rules is Rules.ON_LEADER else record
