"""Queries of a class that a server has received together. They share one confirmation, and run in the event loop."""

from base64 import b64encode
from collections.abc import Awaitable, Callable
from typing import Any

from raftkit_core.errors import BadCommand
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.replicated.tracking.interrupter import Interrupted
from raftkit_core.services.classes.queries import Queries, QueryTime


class NeedsRead(Exception):
    """The query needs ``Raft.read``: it is long, must run in a thread for now, or cannot be decoded."""


class ShortQueries:
    """Made by ``NodeAccess.short_queries``."""

    def __init__(
        self, queries: Queries, check_readable: Callable[[], None], refresh_time: Callable[[], Awaitable[None]] | None
    ) -> None:
        self._queries = queries
        self._machine = queries.machine
        self._check_readable = check_readable
        self._time = QueryTime(refresh_time)
        self.now: Callable[[], float] = queries.machine.monitor.now
        """The clock for timing the queries. That of uvloop stands still within an iteration."""

    async def answer(self, body: bytes, check_method: Callable[[str], None]) -> Any:
        """Run the encoded call ``body``, unless ``check_method`` raises for its name.

        Raises: NeedsRead; as ``Raft.read``.
        """
        try:
            query = PreparedQuery(self._machine, b64encode(body).decode())
        except BadCommand:
            raise NeedsRead from None
        check_method(query.method.name)
        return await self._queries.with_current_time(self._time, self._run, query)

    async def _run(self, query: PreparedQuery) -> Any:
        if not self._machine.is_settled:
            await self._machine.settled()
        self._check_readable()
        if self._queries.was_long(query):
            raise NeedsRead
        try:
            result = self._queries.in_loop(query, may_read_time=self._time.refresh is None)
        except Interrupted:
            raise NeedsRead from None
        self._time.was_read = self._machine.has_read_time
        return result
