"""The outcome of an entry as a number, so that nodes can compare what they did.

The system machine keeps a CRC-32 over the outcomes of all entries from its level 4 on. An outcome says whether a
command was refused and, where that is known, what it changed. Results and error texts are left out, because they may
differ without harm. A change of these numbers needs a new level.
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar
from zlib import crc32

from raftkit_core.kv.memory import Overwritten
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.types.kv import KV_MACHINE, WriteResult

OUTCOMES_LEVEL = 4
"""The level of the system machine that added the hash of outcomes. Replicated classes also follow their current rules
only from this level on."""

OUTCOME_BYTES = 8
MASK = (1 << 8 * OUTCOME_BYTES) - 1
REFUSED = MASK
"""The outcome of a refused command. An entry that is no command of the machine has the outcome 0."""

MAY_BE_LOCAL = "this kind of error can depend on the host: a command must not do I/O or recurse deeply"
"""The hint for a refusal that may be caused by this host alone. A refusal with this hint is reported only after a
majority has confirmed it. Sessions store hints, so the result of a retried write has the hint too."""

HISTORY_ENTRIES = 128 * 1024

OutcomeReader = Callable[[Sequence[Any]], Sequence[int]]


class HashingMachine(ABC):
    """A volatile state machine that hashes its own changes. The machine of a replicated class implements this
    interface."""

    code_hash: ClassVar[int] = 0
    """A hash of the application's code; it changes when that code changes."""
    system_level = OUTCOMES_LEVEL
    """The cluster's level of the system machine. The node sets it before a restore, and before it calls :meth:`reset`
    or :meth:`enter_level`."""
    outcomes: Sequence[int] = ()
    """The outcomes of the last batch."""
    log_index = time_ms = 0
    """Index and cluster time of the last applied entry; the node updates them after each batch, for queries."""

    @abstractmethod
    def reset(self) -> None:
        """Reset the machine to its state before the first entry."""

    @abstractmethod
    async def enter_level(self) -> int:
        """Handle an entry that raised a feature version. Returns the outcome of that entry: a hash of the whole
        state."""


def outcome_reader(machine: RaftStateMachine) -> OutcomeReader:
    """A function that gives the outcomes for the results of the batch that ``machine`` has just applied."""
    if isinstance(machine, HashingMachine):
        return lambda results: machine.outcomes
    if machine.name == KV_MACHINE:
        return _kv_outcomes
    return lambda results: [REFUSED if isinstance(each, Exception) else 0 for each in results]


def _kv_outcomes(results: Sequence[Any]) -> Sequence[int]:
    """The outcomes of key-value commands: for each command, the revision that it replaced. The new value need not be
    hashed, because every node reads it from the same log entry."""
    if type(results) is Overwritten:
        return results.revisions
    return [each.previous_revision if type(each) is WriteResult else _kv_outcome(each) for each in results]


def _kv_outcome(result: Any) -> int:
    if isinstance(result, tuple | list):
        return crc32(packed(_kv_outcomes(result)))
    return REFUSED if isinstance(result, Exception) else getattr(result, "previous_revision", 0)


def packed(outcomes: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(outcomes)}Q", *outcomes)


class OutcomeHistory:
    """The outcomes of the entries that this node applied recently. They allow computing the outcome hash at any recent
    index, even in the middle of a batch."""

    def __init__(self, index: int, hash_at_index: int) -> None:
        self._index = index
        self._hash = hash_at_index
        self._outcomes = bytearray()
        """The packed outcomes of the entries after ``_index``."""
        self._last = 0, hash_at_index
        """Offset and result of the last call of :meth:`hash_at`."""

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
