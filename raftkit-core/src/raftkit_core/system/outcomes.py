"""Summarizes what each applied entry did as a number, its *outcome*, so that nodes can detect that their states differ.

The system machine keeps a CRC-32 over the outcomes of all entries from its feature version 4 on. An outcome says
whether a command was refused and, where that is known, what it changed. Results and error texts are left out, because
they may differ without harm. Computing outcomes differently needs a new feature version, or old and new nodes would
seem to differ.
"""

import struct
from collections.abc import Callable, Sequence
from typing import Any
from zlib import crc32

from raftkit_core.kv.changes import Overwritten
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.types.keys import DeleteResult, IfResult, RangeResult
from raftkit_core.types.kv import KV_MACHINE, WriteResult

OUTCOMES_LEVEL = 4
"""The feature version of the system machine from which nodes hash what each entry did, to compare their states.
Replicated classes (application classes used as state machines) also follow their current rules only from this version
on."""

OUTCOME_BYTES = 8
MASK = (1 << 8 * OUTCOME_BYTES) - 1
REFUSED = MASK
"""The number that is hashed for a refused command. For an entry that is not a command of the application's state
machine, 0 is hashed."""

MAY_BE_LOCAL = "this kind of error can depend on the host: a command must not do I/O or recurse deeply"
"""These words must never change. The hint marks a command's error as one that may have occurred on this host only.
The client gets such an error only after a majority of the nodes has confirmed it. Sessions store the hint with the
error, so the mark is still there when the write is retried."""

HISTORY_ENTRIES = 128 * 1024

OutcomeReader = Callable[[Sequence[Any]], Sequence[int]]


def outcome_reader(machine: RaftStateMachine) -> OutcomeReader:
    """Return a function that turns the results of the batch that ``machine`` has just applied into one number per
    command. Nodes compare a hash of these numbers to detect that their states differ."""
    if isinstance(machine, ClassMachine):
        return lambda results: machine.outcomes
    if machine.name == KV_MACHINE:
        return _kv_outcomes
    return lambda results: [REFUSED if isinstance(each, Exception) else 0 for each in results]


def _kv_outcomes(results: Sequence[Any]) -> Sequence[int]:
    """The numbers that nodes hash to compare the effects of key-value commands: for each command, the key's previous
    revision. The new value need not be hashed, because every node reads it from the same log entry."""
    if type(results) is Overwritten:
        return results.revisions
    return [each.previous_revision if type(each) is WriteResult else _kv_outcome(each) for each in results]


def _kv_outcome(result: Any) -> int:
    if isinstance(result, tuple | list):
        return crc32(packed(_kv_outcomes(result)))
    if isinstance(result, IfResult):
        return crc32(packed([result.succeeded, *_kv_outcomes(result.results)]))
    if isinstance(result, DeleteResult):
        return result.deleted
    if isinstance(result, RangeResult):
        return result.count
    return REFUSED if isinstance(result, Exception) else getattr(result, "previous_revision", 0)


def packed(outcomes: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(outcomes)}Q", *outcomes)


class OutcomeHistory:
    """Keeps the outcome (a number that summarizes its effect) of each recently applied entry. With them the node can
    compute the running hash of outcomes at any recent index that a peer asks for, even in the middle of a batch."""

    def __init__(self, index: int, hash_at_index: int) -> None:
        self._index = index
        self._hash = hash_at_index
        self._outcomes = bytearray()
        """Eight bytes for each entry after ``_index``: the number that summarizes the entry's effect."""
        self._last = 0, hash_at_index
        """The byte offset and the result of the last call of :meth:`hash_at`, so that the next call can continue from
        there."""

    def add(self, outcomes: bytes) -> None:
        self._outcomes += outcomes
        if len(self._outcomes) > 2 * HISTORY_ENTRIES * OUTCOME_BYTES:
            self._hash = crc32(self._outcomes[: HISTORY_ENTRIES * OUTCOME_BYTES], self._hash)
            del self._outcomes[: HISTORY_ENTRIES * OUTCOME_BYTES]
            self._index += HISTORY_ENTRIES
            self._last = 0, self._hash

    def hash_at(self, index: int) -> int | None:
        """The hash after the entry ``index``; None if that is too old or not applied yet."""
        end = (index - self._index) * OUTCOME_BYTES
        if not 0 <= end <= len(self._outcomes):
            return None
        start, before = self._last if self._last[0] <= end else (0, self._hash)
        self._last = end, crc32(self._outcomes[start:end], before)
        return self._last[1]


RUN_ON_ADVICE = (
    'commands that read the clock or draw random numbers need run_on="leader" in the class; one that has data'
    ' switches at a new level, as in run_on="leader", since=2'
)


def run_on_advice(machine: RaftStateMachine) -> str:
    """Return the end of a message about different outcomes; empty unless every node runs the commands of a class."""
    runs_on_every_node = isinstance(machine, ClassMachine) and not isinstance(machine, EffectMachine)
    return f"; {RUN_ON_ADVICE}" if runs_on_every_node else ""
