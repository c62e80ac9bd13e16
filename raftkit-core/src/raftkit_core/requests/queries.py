"""What a query of a class and its caller tell each other. ``services/classes/queries.py`` runs the query."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

LOOP_SECONDS = 0.02
"""A query that takes longer is *long*, and moves from the event loop to a thread."""


class QueryCaller(NamedTuple):
    """What a server knows of the client for which it runs a query."""

    token: str | None = None
    """The name of its access token."""
    on_wait: Callable[[], Awaitable[None]] | None = None
    """Awaited several times a second while a long query waits or runs. It ends the query by raising."""
    confirm_seconds: float = inf
    """Limits the wait for the leader, so that the client has time left to ask another node."""


query_caller: ContextVar[QueryCaller] = ContextVar("query_caller", default=QueryCaller())  # noqa: B039 - immutable


@dataclass
class ThreadUse:
    """What a query has done in threads. Its waiting does not count."""

    seconds: float = 0.0
    has_read_time: bool = False


thread_use: ContextVar[ThreadUse | None] = ContextVar("thread_use", default=None)
"""A caller sets this to learn what its query has cost."""
