"""Lets the keep-alives of sessions and leases pass the entries that the leader has yet to apply.

A keep-alive is a linearizable read of one fact: that the session or lease still exists. Like any read, it confirms the
leadership and gets a read index. It would then wait until that index is applied, and behind a burst its holder would
give up meanwhile. So after a brief wait, the leader searches those entries instead. The keep-alive passes them if:

1. The session or lease is in the applied state.
2. The read index is committed. It is at least this leader's first entry, so no later leader can commit an earlier
   leader's entry that this log lacks.
3. No unapplied entry up to the read index closes, evicts, expires or revokes it. The applied state alone would not do:
   a quicker follower may have applied a close, and told the next waiter that it has the lock.

Applying would then leave the fact as it is, so the response is the one that waiting would give, only earlier. It
promises no more than that one either, because a holder counts its time to live from when it *sent* the keep-alive.
A leader that is cut off gets no read index. The callers still check their own expiries behind the read index, and the
remaining times that a leadership transfer has passed on.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress

from raftkit_core.errors import BadCommand, StorageError
from raftkit_core.runtime.views import LogView
from raftkit_core.types.decoding import DECODE_ERRORS
from raftkit_core.types.entry import NORMAL, decode_envelope
from raftkit_core.types.log_id import index_of
from raftkit_core.util.checkpoint import checkpoint

SEARCH_STEP_ENTRIES = 256
SEARCH_STEP_BYTES = 256 * 1024


class UnappliedEnds:
    """Searches the committed commands of ``machine``, each at most once. ``ended_by`` returns the ids of the sessions
    or leases that an encoded command ends."""

    def __init__(self, core: LogView, machine: str, ended_by: Callable[[bytes], Iterable[int]]) -> None:
        self._core = core
        self._machine = machine
        self._ended_by = ended_by
        self._searched_index = -1
        self._ends: OrderedDict[int, int] = OrderedDict()
        """The index of the last entry that ends each id, in the order of the log."""
        self._searching = asyncio.Lock()

    async def spare(self, known_id: int, read_index: int) -> bool:
        """Whether the entries up to ``read_index`` are committed, and no unapplied one ends ``known_id``."""
        core = self._core
        if index_of(core.engine.state.committed) < read_index:
            return False
        async with self._searching:
            while (start := max(self._searched_index, core.worker.applied_index) + 1) <= read_index:
                try:
                    await self._search(start, min(start + SEARCH_STEP_ENTRIES, read_index + 1))
                except StorageError:  # they were applied and purged meanwhile, or the worker will report the damage
                    return False
                await checkpoint(line="keep-alives")
        while self._ends and next(iter(self._ends.values())) <= core.worker.applied_index:
            self._ends.popitem(last=False)
        return known_id not in self._ends

    async def _search(self, start: int, stop: int) -> None:
        for entry in await self._core.writer.read(start, stop, SEARCH_STEP_BYTES):
            with suppress(BadCommand, *DECODE_ERRORS):  # an invalid command changes nothing
                if entry.kind == NORMAL and (envelope := decode_envelope(entry.payload)).machine == self._machine:
                    for ended in self._ended_by(envelope.body):
                        self._ends[ended] = entry.index
                        self._ends.move_to_end(ended)
            self._searched_index = entry.index
