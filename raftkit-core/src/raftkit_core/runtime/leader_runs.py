"""Runs the application's commands on the leader's working copy, and appends their effects in place of the calls.

Calls run in the order of their arrival. They are held while there is no working copy, or while a slow one runs; the
commands of sessions and locks pass meanwhile. A command can be undone until it is kept, and it is then appended in the
same loop step, so the copy always equals the state at the end of the log.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from math import inf
from typing import Any, NamedTuple, Protocol

import msgspec

from raftkit_core.clock import Clock
from raftkit_core.config import Config
from raftkit_core.engine.engine import Engine
from raftkit_core.errors import (
    BadCommand,
    CommandRejected,
    Diverged,
    LevelTooLow,
    OutcomeUnknown,
    Overloaded,
    RaftError,
)
from raftkit_core.replicated.timers import Fire
from raftkit_core.runtime.batches import check_of
from raftkit_core.runtime.inbox import MAX_QUEUED, ClientWrite, refuse
from raftkit_core.runtime.pending import WaitingClients
from raftkit_core.runtime.session_expiry import SessionKeeper
from raftkit_core.runtime.session_forecast import SessionForecast
from raftkit_core.runtime.slow_methods import SlowMethods
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.runtime.write_limit import WriteLimit
from raftkit_core.state_machine.effects import MAX_EFFECT_BYTES, EffectMachine, WorkingCopy
from raftkit_core.system.machine import EFFECTS_LEVEL, SYSTEM_MACHINE
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.divergence import Divergence
from raftkit_core.types.entry import (
    EFFECTS,
    ENVELOPE_VERSION,
    EffectEnvelope,
    Envelope,
    encode_envelope,
)
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId

MAX_HELD = MAX_QUEUED
"""Limit of held calls. Their bytes are limited by ``max_uncommitted_bytes``."""
STUCK_TIMERS_MAX = 8
"""While this many threads still run timers that were too slow, all timers are put off."""
STEP_SECONDS = 0.01
STEP_BYTES = 1024 * 1024
"""Other asyncio tasks run after commands that took this time, or whose effects have this size."""

_decode = msgspec.msgpack.Decoder(Envelope).decode


class Node(Protocol):
    """What :class:`LeaderRuns` needs of ``RaftCore``."""

    config: Config
    engine: Engine
    clock: Clock
    worker: StateMachineWorker
    waiting: WaitingClients
    sessions: SessionKeeper
    write_limit: WriteLimit
    isolated: Divergence | None
    found_wrong: Callable[[NodeId], Divergence | None]

    def notify(self, function: Callable[..., None], *arguments: Any) -> None: ...


class _Call(msgspec.Struct, gc=False):
    payload: bytes
    envelope: Envelope
    future: asyncio.Future[Any]
    deadline: float
    condition: WriteCondition | None
    is_plain: bool
    """Whether it has no session, condition or verdict."""
    verdict: Callable[[WorkingCopy, float], bytes] | None = None
    """Makes the effect that refuses this call, after its run was abandoned."""


class _Run(NamedTuple):
    """The run of the first held call, in a thread."""

    command: Any
    began: float
    thread: Future[bytes]


class LeaderRuns:
    """Turns calls into entries with effects while this node leads."""

    def __init__(self, core: Node, effects: EffectMachine) -> None:
        self._core, self._engine, self._now = core, core.engine, core.clock.monotonic
        self._effects, self._machine, self._system = effects, core.worker.machine, core.worker.system
        self._forecast = SessionForecast(self._system, core.sessions)
        self._slow = SlowMethods(self._now)
        self._held: deque[_Call] = deque()
        self._held_bytes = 0
        self._next_deadline = inf
        self._is_pausing = False
        self._run: _Run | None = None
        self._kept: list[_Call] = []
        self._entries: list[bytes] = []
        """The entries of the ``_kept`` calls, which this loop step will append."""
        self._entry_bytes = 0
        self._epoch: tuple[LogId | None, int, int] = None, 0, 0
        """This leader's first entry, and the last rises of levels. A working copy is valid within one epoch."""
        self._copy: WorkingCopy | None = None
        self._copying: asyncio.Task[WorkingCopy] | None = None
        self._base = 0
        """The index of the last effect that the working copy has."""
        self._in_flight: deque[int] = deque()
        """The base after each append that is not applied yet."""

    @property
    def is_on(self) -> bool:
        return self._system.level(self._machine.name) >= self._effects.leader_runs_from

    # --- holding calls ------------------------------------------------------------------------------------------------

    def take_calls(self, writes: Sequence[ClientWrite], now: float) -> list[ClientWrite]:
        """Run or hold the application's calls among ``writes``, and return the other writes."""
        others, name = [], self._machine.name
        for write in writes:
            is_free = write.condition is None
            calls = [
                _Call(
                    payload, envelope, future, write.since + timeout, write.condition, is_free and not envelope.session
                )
                for payload, envelope, future, timeout in zip(
                    write.payloads, map(_decode, write.payloads), write.futures, write.timeouts, strict=True
                )
                if envelope.machine == name
            ]
            if len(calls) < len(write.payloads):
                others += [
                    write.part(at, at + 1) for at, each in enumerate(write.payloads) if _decode(each).machine != name
                ]
            if calls:
                self._hold(calls, write.since + min(write.timeouts))
        self.advance(now)
        return others

    def _hold(self, calls: list[_Call], first_deadline: float) -> None:
        size_bytes = sum([len(call.payload) for call in calls])
        if self._held and not self._has_room(len(calls), size_bytes):
            text = f"{len(self._held)} calls with {self._held_bytes} bytes wait for the leader to run them"
            refuse([call.future for call in calls], lambda: Overloaded(text, hint="wait for earlier ones first"))
            return
        self._held += calls
        self._held_bytes += size_bytes
        self._next_deadline = min(self._next_deadline, first_deadline)

    def _has_room(self, count: int, size_bytes: int) -> bool:
        most_bytes = self._core.config.max_uncommitted_bytes
        return len(self._held) + count <= MAX_HELD and self._held_bytes + size_bytes <= most_bytes

    def note_appended(self, first: LogId, payloads: Sequence[bytes]) -> None:
        """Record entries that this leader has appended without running a command."""
        self._follow_epoch()
        for index, payload in enumerate(payloads, first.index):
            self._forecast.note_other(index, payload)

    def wake(self) -> None:
        """Look at the held calls again soon."""
        if self._held:
            self._core.notify(self.advance)

    def advance(self, now: float) -> None:
        """Do whatever is possible now. The node calls this at every tick too."""
        self._follow_epoch()
        self._follow_applied()
        if self._copy is None and self._epoch[0] is not None:
            self._make_copy()
        if not self._held:
            return
        if (refusal := self._engine.write_refusal(now)) is not None:
            self._refuse_held(lambda: refusal)
            return
        if now >= self._next_deadline:
            self._refuse_late(now)
        if self._copy is not None and not self._is_pausing:
            self._run_held(self._copy, now)

    def _refuse_held(self, make_error: Callable[[], RaftError]) -> None:
        if self._run is not None:
            self._drop_copy()
        refuse([call.future for call in self._held], make_error)
        self._held.clear()
        self._held_bytes = 0

    def _refuse_late(self, now: float) -> None:
        """Answer the calls whose deadline has passed. One that has begun stays, so that its retry finds the outcome."""
        timely: deque[_Call] = deque()
        for position, call in enumerate(self._held):
            has_begun = position == 0 and (self._run is not None or call.verdict is not None)
            if now >= call.deadline:
                refuse([call.future], _still_runs if has_begun else self._why_late)
            if has_begun or not call.future.done():
                timely.append(call)
        self._held, self._held_bytes = timely, sum([len(call.payload) for call in timely])
        first = min((call.deadline for call in timely if not call.future.done()), default=inf)
        self._next_deadline = max(first, now + self._engine.config.heartbeat_interval / 2)

    def _why_late(self) -> RaftError:
        own = self._engine.config.id
        if self._has_diverged():
            return Diverged(f"the state of the leader {own} differs, so it runs no commands; nothing was written")
        if (level := self._system.level(SYSTEM_MACHINE)) < EFFECTS_LEVEL:
            return LevelTooLow(
                f"commands run on the leader from level {EFFECTS_LEVEL} of {SYSTEM_MACHINE} on, the cluster is at"
                f" {level}; nothing was written",
                hint="the level rises when every member runs the newer raftkit, without hold_levels: raftkit status",
            )
        if not self._has_recorded_types():
            return Overloaded(
                f"the leader {own} has other stored types than the cluster has recorded; nothing was written",
                hint="finish the deploy, or take it back",
            )
        return Overloaded("the call still waited for the leader to run it at its deadline; nothing was written")

    def close(self, make_error: Callable[[], RaftError]) -> None:
        """Fail all callers because the node has stopped."""

        def not_applied() -> RaftError:
            error = make_error()
            error.outcome = "not_applied"
            return error

        refuse([call.future for call in self._kept], make_error)
        self._refuse_held(not_applied)
        self._drop_copy()

    # --- the working copy ---------------------------------------------------------------------------------------------

    def _follow_epoch(self) -> None:
        system, noop = self._system, self._engine.noop_log_id
        epoch = noop, system.raised_at(self._machine.name), system.raised_at(SYSTEM_MACHINE)
        if epoch != self._epoch:
            if noop != self._epoch[0]:
                self._in_flight.clear()
                self._forecast.forget(inf)
                self._slow.begin_leadership(0 if noop is None else noop.index)
            self._epoch = epoch
            self._drop_copy()

    def _follow_applied(self) -> None:
        applied = self._core.worker.applied_index
        self._forecast.forget(applied)
        while self._in_flight and self._in_flight[0] <= applied:
            if self._was_not_applied(self._in_flight.popleft()):
                self._drop_copy()
        if self._has_diverged():
            self._drop_copy()

    def _was_not_applied(self, effect_index: int) -> bool:
        return self._system.last_effect < effect_index

    def _has_diverged(self) -> bool:
        return self._core.isolated is not None or self._core.found_wrong(self._engine.config.id) is not None

    def _has_recorded_types(self) -> bool:
        return self._system.stored_types == self._effects.stored_types

    def _has_applied_earlier_entries(self) -> bool:
        """Whether the committed state has every effect of the log, and the last rise of a level is complete."""
        noop, *rises = self._epoch
        return noop is not None and not self._in_flight and self._core.worker.applied_index >= max(noop.index, *rises)

    def _make_copy(self) -> None:
        if self._copying is not None:
            if self._copying.done():
                self._copy, self._copying = self._copying.result(), None
        elif self._has_applied_earlier_entries() and self._has_recorded_types() and not self._has_diverged():
            self._base = self._system.last_effect
            self._copying = asyncio.ensure_future(self._effects.working_copy())
            self._copying.add_done_callback(self._copied)

    def _copied(self, task: asyncio.Task[WorkingCopy]) -> None:
        if not task.cancelled():
            task.exception()  # it may fail harmlessly once another leader's effects are applied
            self._core.notify(self.advance)

    def _drop_copy(self) -> None:
        if self._copying is not None:
            self._copying.cancel()
        self._copy = self._copying = self._run = None

    # --- running calls ------------------------------------------------------------------------------------------------

    def _run_held(self, copy: WorkingCopy, now: float) -> None:
        held, until = self._held, self._now() + STEP_SECONDS
        while held:
            if self._run is not None:
                outcome = self._resume(copy, held[0], self._run, now)
            elif (outcome := self._run_plain(copy, now, until)) is None:
                outcome = self._begin(copy, held[0], now)
            if outcome is None:
                break
            self._settle(held.popleft(), outcome)
            if held and (self._entry_bytes >= STEP_BYTES or self._now() > until):
                self._is_pausing = True
                asyncio.get_running_loop().call_soon(self._continue)
                break
        self._append(now)

    def _settle(self, call: _Call, outcome: bytes | RaftError) -> None:
        self._held_bytes -= len(call.payload)
        if isinstance(outcome, bytes):
            self._kept.append(call)
            self._entries.append(outcome)
            self._entry_bytes += len(outcome)
        elif not call.future.done():
            call.future.set_exception(outcome)
            if isinstance(outcome, Overloaded):  # no later call may overtake this one
                self._refuse_held(partial(Overloaded, outcome.message, hint=outcome.hint))

    def _run_plain(self, copy: WorkingCopy, now: float, until: float) -> bytes | RaftError | None:
        """A faster :meth:`_begin` for many calls in a row that are quick and small, and have no session or condition.
        It settles all but the last that it runs, and returns the outcome of that. None if it cannot run the next."""
        held, kept, entries, clock = self._held, self._kept, self._entries, self._now
        if not held[0].is_plain or not self._has_room_for_a_step(now):
            return None
        decode, quick = self._machine.codec.decode_command, self._slow.quick
        (index, time_ms), began = self._place(now), clock()
        while (call := held[0]).is_plain and not call.future.done():
            try:
                command = decode(call.envelope.body)
            except Exception:
                break
            if type(command) not in quick:
                break
            effect, ended = copy.run(command, index, time_ms), clock()
            entry = encode_envelope(EffectEnvelope(ENVELOPE_VERSION, EFFECTS, 0, 0, 0, effect, self._base, 0))
            if ended > until or len(held) == 1 or (size_bytes := self._entry_bytes + len(entry)) > STEP_BYTES:
                return self._finish(copy, call, command, effect, ended - began, now)
            copy.keep()
            kept.append(held.popleft())
            entries.append(entry)
            self._held_bytes -= len(call.payload)
            self._entry_bytes, self._base, index, began = size_bytes, index, index + 1, ended
        return None

    def _has_room_for_a_step(self, now: float) -> bool:
        return self._core.write_limit.is_far(STEP_BYTES) and self._engine.write_refusal(now, STEP_BYTES) is None

    def _continue(self) -> None:
        self._is_pausing = False
        self.wake()

    def _begin(self, copy: WorkingCopy, call: _Call, now: float) -> bytes | RaftError | None:
        """Return the entry for ``call``, or its refusal; None if it goes on running, or needs a new copy."""
        if (refusal := self._refusal_before(call, now)) is not None:
            return refusal
        envelope = call.envelope
        if envelope.session and not self._forecast.admits(envelope):
            return self._entry(call, b"", now)
        if call.verdict is not None:
            return self._keep(copy, call, call.verdict(copy, now), now)
        try:
            command = self._machine.codec.decode_command(envelope.body)
        except MemoryError:
            raise
        except Exception as error:  # a validator of an argument may raise anything
            return error if isinstance(error, BadCommand) else BadCommand(f"the call cannot be decoded: {error!r}")
        method, began = type(command), self._now()
        place = self._place(now)
        if self._needs_no_thread(method, envelope):
            return self._finish(copy, call, command, copy.run(command, *place), self._now() - began, now)
        if self._slow.stuck_runs(method) >= (STUCK_TIMERS_MAX if method is Fire else 1):
            error = self._too_slow(f"{self._name(command, None)} is still running an earlier call")
            return self._keep(copy, call, self._refusing(command, error, copy, now), now)
        self._run = _Run(command, began, self._slow.in_thread(partial(copy.run, command, *place)))
        return self._resume(copy, call, self._run, now)

    def _refusal_before(self, call: _Call, now: float) -> RaftError | None:
        if call.future.done() and call.verdict is None and self._run is None:
            return Overloaded("its caller has given up")
        if self._core.write_limit.is_paused_for(call.payload):
            return self._core.write_limit.error()
        if call.condition is None:
            return None
        if call.condition.last_log_id is not None:
            self._append(now)
        return self._engine.write_refusal(now, 0, call.condition)

    def _needs_no_thread(self, method: type, call: Envelope) -> bool:
        return not (call.session and self._slow.may_be_carried_over(call)) and method in self._slow.quick

    def _resume(self, copy: WorkingCopy, call: _Call, run: _Run, now: float) -> bytes | RaftError | None:
        """As :meth:`_begin`, for a call that has begun in a thread. Other entries may have been appended since."""
        seconds = self._now() - run.began
        if not run.thread.done():
            if self._is_too_slow(seconds):
                self._abandon(copy, call, run)
            return None
        effect, refusal = run.thread.result(), self._refusal_before(call, now)
        self._run = None
        if refusal is None and not (call.envelope.session and not self._forecast.admits(call.envelope)):
            return self._finish(copy, call, run.command, effect, seconds, now)
        copy.undo()
        return refusal or self._entry(call, b"", now)

    def _is_too_slow(self, seconds: float) -> bool:
        return seconds > self._engine.config.election_timeout_max

    def _abandon(self, copy: WorkingCopy, call: _Call, run: _Run) -> None:
        """Leave ``copy`` to the thread, which cannot be stopped. The next copy refuses the call."""
        self._slow.note_too_slow(type(run.command), run.thread)
        error = self._too_slow(f"{self._name(run.command, copy.fired)} has not finished in time")
        call.verdict, call.is_plain = partial(self._refusing, run.command, error), False
        self._drop_copy()

    def _finish(
        self, copy: WorkingCopy, call: _Call, command: Any, effect: bytes, seconds: float, now: float
    ) -> bytes | RaftError:
        """Judge the run of ``command``, which can still be undone."""
        if type(command) is not Fire:  # timers always get a thread, because the next leader would fire them again
            self._slow.note(type(command), seconds)
        if self._is_too_slow(seconds):
            self._slow.note_too_slow(type(command), None)
            error = self._too_slow(f"{self._name(command, copy.fired)} took {seconds * 1000:.0f} ms")
        elif len(effect) > MAX_EFFECT_BYTES:
            error = CommandRejected(
                f"the changes and the result of {self._name(command, copy.fired)} take {len(effect)} bytes,"
                f" MAX_EFFECT_BYTES is {MAX_EFFECT_BYTES}; nothing was changed",
                hint="split it into smaller commands",
            )
        else:
            return self._keep(copy, call, effect, now)
        copy.undo()
        if type(command) is not Fire and not call.envelope.session:
            return error  # without an entry, which a leader that was just deposed could not commit
        return self._keep(copy, call, self._refusing(command, error, copy, now), now)

    def _refusing(self, command: Any, error: CommandRejected, copy: WorkingCopy, now: float) -> bytes:
        """The effect that refuses a call, or that puts off a timer, because that has no caller to tell."""
        if type(command) is not Fire:
            return copy.reject(error)
        return copy.run(Fire(command.key, failure=error.message), *self._place(now))

    def _too_slow(self, what: str) -> CommandRejected:
        return CommandRejected(
            f"{what}, and a command may take at most election_timeout_max_ms, which is"
            f" {self._core.config.election_timeout_max_ms}; nothing was changed",
            hint="split it into smaller commands, and do not wait in a command",
        )

    def _name(self, command: Any, timer: Any) -> str:
        if type(command) is Fire:
            return "a timer" if timer is None else f"{timer.method}()"
        return f"{self._machine.name_of_command(command)}()"

    def _keep(self, copy: WorkingCopy, call: _Call, effect: bytes, now: float) -> bytes | RaftError:
        """Keep the last command and return its entry, or undo it if that cannot be appended."""
        entry = self._entry(call, effect, now)
        if isinstance(entry, bytes):
            copy.keep()
            self._base = self._next_index()
        else:
            copy.undo()
        return entry

    def _entry(self, call: _Call, effect: bytes, now: float) -> bytes | RaftError:
        """Return the next entry, or why it cannot be appended. ``effect`` is empty for a call that has not run."""
        envelope = call.envelope
        once = session, serial, floor = envelope.session, envelope.serial, envelope.acknowledged_floor
        check = self._check_of(envelope, effect) if session else 0
        entry = encode_envelope(EffectEnvelope(ENVELOPE_VERSION, EFFECTS, *once, effect, self._base, check))
        if (refusal := self._refusal_after(call, self._entry_bytes + len(entry), now)) is not None:
            return refusal
        if session:
            self._forecast.note(self._next_index(), session, serial if effect else 0, floor)
        return entry

    def _check_of(self, call: Envelope, effect: bytes) -> int:
        """The checksum by which a session recognises a retry. A second run may give another ``effect``."""
        return check_of(self._machine.codec, call)

    def _refusal_after(self, call: _Call, size_bytes: int, now: float) -> RaftError | None:
        limit = self._core.write_limit
        return self._engine.write_refusal(now, size_bytes) if limit.allows(call.payload, size_bytes) else limit.error()

    def _next_index(self) -> int:
        return self._engine.state.log.last_index + 1 + len(self._entries)

    def _place(self, now: float) -> tuple[int, int]:
        """The index and the cluster time of the next entry."""
        return self._next_index(), self._engine.cluster_time_ms(now) or 0

    def _append(self, now: float) -> None:
        if not (calls := self._kept):
            return
        first = self._engine.handle_client_write(self._entries, now)
        assert isinstance(first, LogId), f"an append was refused after it had been checked: {first}"
        futures, timeouts = [call.future for call in calls], [call.deadline - now for call in calls]
        self._core.waiting.wait_for_all(first, [ClientWrite([], [None] * len(calls), futures, timeouts, now)])
        if self._base >= first.index:
            self._in_flight.append(self._base)
        self._kept, self._entries, self._entry_bytes = [], [], 0


def _still_runs() -> RaftError:
    return OutcomeUnknown("the command was still running at its deadline; it may still be applied")
