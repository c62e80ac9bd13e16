"""Bounds what clients occupy in a node's memory, in bytes: all together, and those of one address."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from typing import NamedTuple

from raftkit_core.errors import Overloaded
from raftkit_core.util.checkpoint import checkpoint

REFUSAL_SHARE = 1 / 16
"""What a refused request takes of a turn of the event loop."""


class _Waiting(NamedTuple):
    size: int
    turn: asyncio.Future[None]


class ByteBudget:
    """Bytes that may be occupied at once; one address gets at most three quarters.

    Requests that do not fit wait for a moment, in order; addresses take turns. An empty room takes a request of any
    size.
    """

    def __init__(self, total_bytes: int, purpose: str) -> None:
        """``purpose`` says in errors what the bytes are for."""
        self.used_bytes = 0
        self._total_bytes = total_bytes
        self._share_bytes = total_bytes - total_bytes // 4
        self._purpose = purpose
        self._used_by: dict[str, int] = {}
        self._waiting: OrderedDict[str, deque[_Waiting]] = OrderedDict()

    def take(self, host: str, size: int) -> bool:
        """Occupy ``size`` bytes if they fit now, also before those that wait; return whether they did."""
        if not self._fits(host, size):
            return False
        self.occupy(host, size)
        return True

    def take_next(self, host: str, size: int) -> bool:
        """As :meth:`take`, but not before those that wait. If it returns False, :meth:`wait`."""
        return not self._waiting and self.take(host, size)

    def occupy(self, host: str, size: int) -> None:
        """Count ``size`` bytes that are occupied already, whether they fit or not."""
        self.used_bytes += size
        self._used_by[host] = self._used_by.get(host, 0) + size

    def leave(self, host: str, size: int) -> None:
        """Give back what was occupied by any of these methods."""
        self.used_bytes -= size
        left = self._used_by.pop(host, size) - size
        if left:
            self._used_by[host] = left
        if self._waiting:
            self._let_in()

    @property
    def is_crowded(self) -> bool:
        """Whether more than half of it is occupied."""
        return self.used_bytes > self._total_bytes // 2

    def is_full_for(self, host: str) -> bool:
        """Whether more than the limit is occupied, by all or by ``host``."""
        return self.used_bytes > self._total_bytes or self._used_by.get(host, 0) > self._share_bytes

    async def wait(self, host: str, size: int, patience: float) -> None:
        """Wait for ``size`` bytes and occupy them. Raises: Overloaded if they are not free in ``patience`` seconds."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(host, deque()).append(_Waiting(size, turn))
        self._let_in()
        try:
            await asyncio.wait([turn], timeout=patience)
        except asyncio.CancelledError:
            if turn.done():
                self.leave(host, size)
            raise
        finally:
            if not turn.done():
                turn.cancel()
                self._let_in()  # the next one may fit
        if turn.cancelled():
            await checkpoint(REFUSAL_SHARE)  # those that came together give up together
            raise Overloaded(
                f"{self.used_bytes} bytes are {self._purpose}; the limit is {self._total_bytes}, and three quarters of"
                " it for one address",
                hint="wait for earlier requests before sending more",
            )

    def _let_in(self) -> None:
        """Give places to those that wait, one address after the other."""
        passed_over = 0
        while passed_over < len(self._waiting):
            host, queue = next(iter(self._waiting.items()))
            while queue and queue[0].turn.done():
                queue.popleft()  # has given up
            if not queue:
                del self._waiting[host]
                continue
            size, turn = queue[0]
            if self.used_bytes and self.used_bytes + size > self._total_bytes:
                return  # nobody overtakes it, else a large request would wait for ever
            self._waiting.move_to_end(host)
            if self._fits(host, size):
                queue.popleft()
                self.occupy(host, size)
                turn.set_result(None)
                passed_over = 0
            else:
                passed_over += 1

    def _fits(self, host: str, size: int) -> bool:
        if not self.used_bytes:
            return True
        own = self._used_by.get(host, 0)
        return self.used_bytes + size <= self._total_bytes and (not own or own + size <= self._share_bytes)
