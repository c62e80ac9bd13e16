"""Keeps the calls of one thread behind the commands that it has sent without waiting."""

import asyncio
from collections import deque
from typing import Protocol


class OrderedCall(Protocol):
    is_awaited: bool

    def begin(self) -> None: ...


class CallOrder:
    """Calls that are all awaited, as by ``gather``, run together. Only the event loop's thread uses the methods."""

    def __init__(self) -> None:
        self.commands = set[OrderedCall]()
        """Those that were sent without waiting, and have not ended."""
        self._waiting = deque[OrderedCall]()
        self._running: dict[OrderedCall, None] = {}
        """Commands, of which only the first may be unawaited."""
        self._has_ended_one = asyncio.Event()

    def add(self, call: OrderedCall) -> None:
        self._waiting.append(call)
        self.advance()

    def end(self, command: OrderedCall, *, is_outage: bool) -> None:
        """In an outage the order is given up, or each call would wait for the timeouts of all earlier ones."""
        self.commands.discard(command)
        del self._running[command]
        self._has_ended_one.set()
        self.advance(all_at_once=is_outage and not command.is_awaited)

    async def until_empty(self) -> None:
        """Wait for the commands that are under way now. Each has a timeout."""
        for command in self.commands.copy():
            while command in self.commands:
                self._has_ended_one.clear()
                await self._has_ended_one.wait()

    def advance(self, *, all_at_once: bool = False) -> None:
        while self._waiting:
            first = next(iter(self._running), None)
            if not (all_at_once or first is None or (first.is_awaited and self._waiting[0].is_awaited)):
                return
            if (call := self._waiting.popleft()) in self.commands:
                self._running[call] = None
            call.begin()
