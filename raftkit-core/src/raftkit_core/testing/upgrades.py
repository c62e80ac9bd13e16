"""Checks that a newer release of a state machine can run in one cluster with the previous release."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar, overload

from raftkit_core.clock import SystemClock
from raftkit_core.errors import BadCommand, CommandRejected, LevelMismatch
from raftkit_core.replicated.base import Replicated
from raftkit_core.replicated.editing.layouts import Edit
from raftkit_core.replicated.encoding.round_trip import Losses
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.leader.machine import LeaderMachine
from raftkit_core.replicated.machine import machine_maker
from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.replicated.tracking.containers import StateDict, StateSet
from raftkit_core.replicated.tracking.timers import Timer
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.interface import AppliedEntry, RaftStateMachine
from raftkit_core.state_machine.levels import Levels
from raftkit_core.testing.conformance.machine_case import (
    MadeBatch,
    apply,
    chunks_of,
    fingerprint,
    log_id,
    meta_at,
    stream,
)
from raftkit_core.testing.rehearsal import Rehearsal
from raftkit_core.types.adapter import AdapterContext

R = TypeVar("R", bound=Replicated)

Make: TypeAlias = Callable[[], RaftStateMachine[Any, Any]]


@overload
def check_upgrade(old: type[R], new: type[Replicated], commands: Callable[[R], object]) -> None: ...
@overload
def check_upgrade(old: Make, new: Make, commands: Iterable[Any]) -> None: ...
def check_upgrade(old: Any, new: Any, commands: Any) -> None:
    """Check that two releases of a state machine, ``old`` and ``new``, keep equal states and can restore each other's
    snapshots.

    ``commands`` are commands of ``old``, ideally one of every kind and some that are rejected. For a replicated class,
    pass a function instead. It gets an object of ``old``, and must call its methods and take their results. Timers that
    it fires with ``advance`` are compared too.

    If ``old`` has ``run_on="leader"``, its methods may change freely. The check is then that ``new`` has all its stored
    types and only harmless additions, restores its state, and can run the timers that it has scheduled.

    Call this from a plain test function, without a running event loop. Raises: AssertionError, naming what differs.
    """
    if callable(commands):
        rehearsal = _Recording(old)
        commands(old(rehearsal))
        if isinstance(rehearsal.machine, LeaderMachine):
            asyncio.run(_check_on_leader(rehearsal.machine, machine_maker(new), rehearsal.timers))
            return
        entries = rehearsal.entries
    else:
        entries = [(index * 10, command) for index, command in enumerate(commands, start=1)]
    asyncio.run(_check(machine_maker(old), machine_maker(new), entries))


class _Recording(Rehearsal):
    """Remembers the timers that commands have scheduled."""

    def __init__(self, kind: type[Replicated]) -> None:
        super().__init__(kind)
        self.timers: set[Timer] = set()

    def write(self, command: Any, *, timeout: float = 0.0) -> Any:
        result = super().write(command)
        self.timers.update(self.machine.timers)
        return result


async def _check_on_leader(older: LeaderMachine, new: Make, timers: set[Timer]) -> None:
    newer = await _opened(new, older.cluster_level)
    _check_name_and_level(older, newer)
    if not isinstance(newer, LeaderMachine):
        raise AssertionError(f'{older.name} runs its commands on the leader: keep run_on="leader"')
    with _as_assertion():
        newer.check_stored_types(older.stored_types)
        await _check_snapshot("newer", older, newer, 0)
        await _check_snapshot("older", newer, await _opened(type(older), older.cluster_level), 0)
    for timer in {*timers, *older.timers}:
        try:
            newer.codec.decode_timer(timer.body)
        except BadCommand as error:
            raise AssertionError(
                f"the newer code cannot run a timer for {timer.method}(): {error.message};"
                " keep the command and its parameters until no such timer is pending"
            ) from error


async def _check_switch(older: Any, switched: Any) -> None:
    """Check that the stored keys and set items are complete without their code, which no longer runs for them."""
    await switched.restore_all(meta_at(0), stream(await chunks_of(older)), {})
    values = list(switched.schema.values_of(switched.get_state()).values())
    while values:
        if isinstance(container := values.pop(), StateDict | StateSet):
            values += dict.values(container) if isinstance(container, dict) else ()
            try:
                for key in container:
                    container.entries.restored_key(key, Losses(Rules.EXACT))
            except ValueError as error:
                raise AssertionError(f"{container.path[0]} cannot be switched to the leader: {error}") from error


@contextmanager
def _as_assertion() -> Iterator[None]:
    try:
        yield
    except LevelMismatch as error:
        raise AssertionError(f"{error.message}; {error.hint}") from error


def _require(holds: bool, message: str) -> None:
    """Unlike ``assert``, this also checks with ``python -O``."""
    if not holds:
        raise AssertionError(message)


def _check_name_and_level(older: RaftStateMachine[Any, Any], newer: RaftStateMachine[Any, Any]) -> None:
    level = older.cluster_level
    _require(older.name == newer.name, f"name was {older.name}, and is {newer.name}: it never changes")
    if isinstance(older, ReplicatedMachine) and isinstance(newer, ReplicatedMachine):
        with _as_assertion():
            Edit(newer.schema, older.layout, Rules.EXACT).check_mode(level)
    _require(
        level <= Levels.of(newer).newest, f"the older code knows level {level}, the newer {Levels.of(newer).newest}"
    )


async def _check_snapshot(
    what: str, source: RaftStateMachine[Any, Any], taker: RaftStateMachine[Any, Any], index: int
) -> None:
    await taker.restore_all(meta_at(index), stream(await chunks_of(source)), {})
    _require(await fingerprint(taker) == await fingerprint(source), f"the {what} code restores another state")


async def _check(old: Make, new: Make, entries: Sequence[tuple[int, Any]]) -> None:
    """``entries`` has the cluster time and the command of each log entry."""
    older = await _opened(old)
    level = older.cluster_level
    newer = await _opened(new, level)
    _check_name_and_level(older, newer)
    before, after = (Levels.of(machine).with_annotated_types() for machine in (older, newer))
    difference = after.difference(before.description(level), level)
    if difference is not None:
        raise AssertionError(f"{difference.what}; {difference.hint}")
    for index, (time_ms, command) in enumerate(entries, start=1):
        body = older.codec.encode_command(command)
        results = [await _result(machine, index, time_ms, body, older) for machine in (older, newer)]
        _require(results[0] == results[1], f"{command} gives {results[0]}, and {results[1]} with the newer code")
        _require(await fingerprint(older) == await fingerprint(newer), f"the states differ after {command}")
    for what, source, make in (("newer", older, new), ("older", newer, old)):
        taker = await _opened(make, level)
        await _check_snapshot(what, source, taker, len(entries))
        await taker.close()
    if isinstance(newer, LeaderMachine):
        await _check_switch(older, await _opened(new))
    await older.close()
    await newer.close()


async def _opened(make: Make, level: int | None = None) -> RaftStateMachine[Any, Any]:
    machine = make()
    await machine.open(AdapterContext("n1", clock=SystemClock()))
    machine.cluster_level = level or Levels.of(machine).newest
    if isinstance(machine, ClassMachine):
        machine.reset()
    return machine


async def _result(
    machine: RaftStateMachine[Any, Any], index: int, time_ms: int, body: bytes, reader: RaftStateMachine
) -> Any:
    """Apply one command to ``machine``, and return the result as the codec of ``reader`` decodes it."""
    entry = AppliedEntry(log_id(index), time_ms, machine.codec.decode_command(body))
    (result,) = await apply(machine, MadeBatch([entry], index))
    if isinstance(result, CommandRejected):
        return f"a refusal: {result.message}"
    return reader.codec.decode_result(machine.codec.encode_result(result))
