"""Runs a query of a class on the leader without a task, as soon as its read is confirmed.

For one caller, that saves the nodes a fifth of their time for a look-up. Whatever would have to wait is left to
``ShortQueries``, before it has been counted.
"""

from base64 import b64encode
from collections.abc import Callable
from typing import Any

from raftkit_core.network.reply import Reply
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.replicated.tracking.interrupter import Interrupted
from raftkit_core.services.classes.queries import Queries
from raftkit_core.services.classes.short_queries import NeedsRead


class NeedsTask(Exception):
    """The query must wait for a command that is being applied, or for the current time."""


class LoneQueries:
    """``confirm(timeout, consistency)`` is ``LinearizableReads.confirm_without_task``."""

    def __init__(self, queries: Queries, confirm: Callable[[float, str], Reply[bool] | None]) -> None:
        self._queries = queries
        self._machine = queries.machine
        self.confirm = confirm

    def prepare(self, body: bytes) -> PreparedQuery | None:
        """Decode the call ``body``; None if its method is not known to be quick. Raises: BadCommand."""
        query = PreparedQuery(self._machine, b64encode(body).decode())
        return query if self._queries.is_quick(query) else None

    def answer(self, query: PreparedQuery) -> Any:
        """Return the result or the ``RaftError`` of a confirmed query. Raises: NeedsTask; NeedsRead if it is long."""
        if not self._machine.is_settled or not self._queries.is_quick(query):
            raise NeedsTask
        try:
            result = self._queries.in_loop(query, may_read_time=False)
        except Interrupted:
            raise NeedsRead from None
        if self._machine.has_read_time:
            raise NeedsTask
        return result
