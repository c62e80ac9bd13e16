"""Checks that a newer release of a state machine can run in one cluster with the previous release."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeAlias, TypeVar, overload

from raftkit_core.clock import SystemClock
from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.base import Replicated
from raftkit_core.replicated.machine import machine_maker
from raftkit_core.state_machine.interface import AppliedEntry, RaftStateMachine
from raftkit_core.state_machine.levels import Levels
from raftkit_core.system.outcomes import HashingMachine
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

    Call this from a plain test function, without a running event loop. Raises: AssertionError, naming what differs.
    """
    if callable(commands):
        rehearsal = Rehearsal(old)
        commands(old(rehearsal))
        entries = rehearsal.entries
    else:
        entries = [(index * 10, command) for index, command in enumerate(commands, start=1)]
    asyncio.run(_check(machine_maker(old), machine_maker(new), entries))


async def _check(old: Make, new: Make, entries: Sequence[tuple[int, Any]]) -> None:
    """``entries`` has the cluster time and the command of each log entry."""
    older = await _opened(old)
    level = older.cluster_level
    newer = await _opened(new, level)
    assert older.name == newer.name, f"name was {older.name}, and is {newer.name}: it never changes"
    assert level <= Levels.of(newer).newest, f"the older code knows level {level}, the newer {Levels.of(newer).newest}"
    before, after = (Levels.of(machine).with_annotated_types() for machine in (older, newer))
    difference = after.difference(before.description(level), level)
    assert difference is None, f"{difference.what}; {difference.hint}"
    for index, (time_ms, command) in enumerate(entries, start=1):
        body = older.codec.encode_command(command)
        results = [await _result(machine, index, time_ms, body, older) for machine in (older, newer)]
        assert results[0] == results[1], f"{command} gives {results[0]}, and {results[1]} with the newer code"
        assert await fingerprint(older) == await fingerprint(newer), f"the states differ after {command}"
    for what, source, make in (("newer", older, new), ("older", newer, old)):
        taker = await _opened(make, level)
        await taker.restore_all(meta_at(len(entries)), stream(await chunks_of(source)), {})
        assert await fingerprint(taker) == await fingerprint(source), f"the {what} code restores another state"
        await taker.close()
    await older.close()
    await newer.close()


async def _opened(make: Make, level: int | None = None) -> RaftStateMachine[Any, Any]:
    machine = make()
    await machine.open(AdapterContext("n1", clock=SystemClock()))
    machine.cluster_level = level or Levels.of(machine).newest
    if isinstance(machine, HashingMachine):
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
