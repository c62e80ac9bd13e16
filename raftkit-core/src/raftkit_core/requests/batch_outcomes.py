"""The leader's part of :mod:`.forward_batches`: proposes a batch, and keeps its outcomes until they are sent."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from itertools import count

from raftkit_core.errors import OutcomeUnknown, RaftError, to_info
from raftkit_core.network.wire import encode_error
from raftkit_core.requests.forward_batches import MoreOutcomes, Outcomes, WriteBatch
from raftkit_core.runtime.overload import Caller, current_caller
from raftkit_core.types.ids import MAX_FRAME_BYTES
from raftkit_core.types.operations import Write, WriteDone
from raftkit_core.types.response import ClientWriteResponse

log = logging.getLogger("raftkit.runtime")

RESPONSE_BYTES = 1024 * 1024
"""A response has outcomes up to this size, or a single larger one."""
RESULT_BYTES_MAX = MAX_FRAME_BYTES - 1024
KEPT_SECONDS_MAX = 30.0
"""A follower that does not ask for the rest of a batch within its timeout, or within this time, has given up."""


class BatchOutcomes:
    """``propose`` queues one write, and may only be called with the lock ``in_order``. ``encode`` encodes its result.
    ``start`` is the random name of this process, so that no ticket is valid after a restart."""

    def __init__(
        self,
        in_order: asyncio.Lock,
        propose: Callable[[Write, float], Awaitable[asyncio.Future[ClientWriteResponse]]],
        encode: Callable[[ClientWriteResponse], WriteDone],
        start: str,
    ) -> None:
        self._in_order = in_order
        self._propose = propose
        self._encode = encode
        self._tickets = (f"{start}/{number}" for number in count())
        self._kept: dict[str, tuple[_Batch, asyncio.TimerHandle]] = {}
        """The batches whose followers are about to ask for more outcomes."""

    @property
    def are_owed(self) -> bool:
        return bool(self._kept)

    async def write_batch(self, operation: WriteBatch, timeout: float) -> Outcomes:
        batch = _Batch(self._encode)
        try:
            async with self._in_order:
                for position, write in enumerate(operation.writes):
                    if write.caller != current_caller.get().id or position == 0:
                        current_caller.set(Caller(write.caller))
                    try:
                        batch.follow(position, await self._propose(write, timeout))
                    except Exception as error:
                        batch.unsent[position] = _encoded(error)
        except asyncio.CancelledError:
            batch.abandon()
            raise
        return await self._respond(batch, timeout)

    async def more_outcomes(self, operation: MoreOutcomes, timeout: float) -> Outcomes:
        if operation.ticket not in self._kept:
            raise OutcomeUnknown("it has restarted, or was asked too late")
        batch, expiry = self._kept.pop(operation.ticket)
        expiry.cancel()
        return await self._respond(batch, timeout)

    def close(self) -> None:
        for ticket in list(self._kept):
            self._forget(ticket)

    async def _respond(self, batch: _Batch, timeout: float) -> Outcomes:
        try:
            outcomes = await batch.take()
        except asyncio.CancelledError:
            batch.abandon()
            raise
        if not batch.pending and not batch.unsent:
            return Outcomes(outcomes, None)
        ticket = next(self._tickets)
        expiry = asyncio.get_running_loop().call_later(min(timeout, KEPT_SECONDS_MAX), self._forget, ticket)
        self._kept[ticket] = batch, expiry
        return Outcomes(outcomes, ticket)

    def _forget(self, ticket: str) -> None:
        batch, expiry = self._kept.pop(ticket)
        expiry.cancel()
        batch.abandon()


class _Batch:
    def __init__(self, encode: Callable[[ClientWriteResponse], WriteDone]) -> None:
        self._encode = encode
        self.pending: dict[asyncio.Future[ClientWriteResponse], int] = {}
        """The position of each write that has no outcome yet."""
        self.unsent: dict[int, WriteDone | bytes] = {}
        self._has_outcome = asyncio.Event()

    def follow(self, position: int, future: asyncio.Future[ClientWriteResponse]) -> None:
        self.pending[future] = position
        future.add_done_callback(self._finished)

    async def take(self) -> dict[int, WriteDone | bytes]:
        """Wait for an outcome, and remove those for one response."""
        if self.pending and not self.unsent:
            self._has_outcome.clear()
            await self._has_outcome.wait()
        taken: dict[int, WriteDone | bytes] = {}
        size_bytes = 0
        for position, outcome in list(self.unsent.items()):
            size_bytes += len(outcome if isinstance(outcome, bytes) else outcome.body)
            if taken and size_bytes > RESPONSE_BYTES:
                break
            taken[position] = self.unsent.pop(position)
        return taken

    def abandon(self) -> None:
        """Writes that are not in the log yet are dropped."""
        for future in self.pending:
            future.cancel()

    def _finished(self, future: asyncio.Future[ClientWriteResponse]) -> None:
        """Encodes a result at once, because later commands may change it."""
        position = self.pending.pop(future)
        if future.cancelled():
            return
        self._has_outcome.set()
        try:
            self.unsent[position] = done = self._encode(future.result())
            if len(done.body) > RESULT_BYTES_MAX:
                raise OutcomeUnknown(f"a result of {len(done.body)} bytes does not fit a frame")
        except Exception as error:
            self.unsent[position] = _encoded(error)


def _encoded(error: Exception) -> bytes:
    if not isinstance(error, RaftError):
        log.error("a forwarded write failed", exc_info=error)
    return encode_error(to_info(error))
