"""Lets callers watch a node's metrics and wait for conditions on them.

Metrics are computed only when read and never pass through the node's request queue, so a slow watcher cannot delay the
node. A watcher may skip intermediate values, but always gets the latest one.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable

from raftkit_core.errors import ConfigError, Stopped, WaitTimeout
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.metrics import RaftMetrics, ServerState
from raftkit_core.types.vote import Vote
from raftkit_core.util.timeouts import checked_timeout


class Watchers:
    """The tasks that wait for a change of a node. Several :class:`Watch` objects may share one instance."""

    __slots__ = ("waiting",)

    def __init__(self) -> None:
        self.waiting: list[asyncio.Future[None]] = []

    def wake(self) -> None:
        waiting, self.waiting = self.waiting, []
        for waiter in waiting:
            if not waiter.done():
                waiter.set_result(None)


class Watch[T]:
    """A changing value, such as a node's metrics, that callers can read or wait on. It is computed only when read.

    ``async for value in watch`` gives the current value, then later ones that differ (intermediate ones may be
    skipped). It ends when the node has stopped.
    """

    def __init__(self, compute: Callable[[], T], watchers: Watchers | None = None) -> None:
        """Watches that share ``watchers`` wake up together."""
        self._compute = compute
        self._watchers = Watchers() if watchers is None else watchers
        self._closed: T | None = None
        self._loop = asyncio.get_running_loop()

    @property
    def value(self) -> T:
        return self._compute() if self._closed is None else self._closed

    @property
    def is_closed(self) -> bool:
        return self._closed is not None

    def publish(self) -> None:
        """Wake all waiting tasks: the value may have changed."""
        self._watchers.wake()

    def close(self, last: T) -> None:
        """Set the final value."""
        self._closed = last
        self.publish()

    async def changed(self) -> None:
        """Wait for the next :meth:`publish`. Returns at once when closed.

        Raises: RuntimeError if called in another event loop than the node's, because the caller would never be woken
        there.
        """
        if self._closed is not None:
            return
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            raise RuntimeError("the node runs in another event loop: watch it from there")
        waiter: asyncio.Future[None] = loop.create_future()
        self._watchers.waiting.append(waiter)
        try:
            await waiter
        finally:
            if waiter in self._watchers.waiting:
                self._watchers.waiting.remove(waiter)

    async def __aiter__(self) -> AsyncIterator[T]:
        last = self.value
        yield last
        while True:
            # The value may have changed while the caller was busy, so compare it before waiting.
            is_last = self.is_closed
            value = self.value
            if value != last:
                last = value
                yield value
            elif is_last:
                return
            else:
                await self.changed()


class Wait:
    """Waits for conditions on metrics; each method returns the metrics that met it.

    Raises: WaitTimeout with the latest metrics; Stopped if the node ends first. ``timeout`` is in seconds, or None
    for no limit.
    ``obstacle`` may return a reason for the message of a timeout.
    """

    def __init__(
        self, watch: Watch[RaftMetrics], timeout: float | None, obstacle: Callable[[], str | None] | None = None
    ) -> None:
        checked_timeout(timeout)  # a wait sends no request, so a long one is not cut
        self._watch = watch
        self._obstacle = obstacle
        self._timeout = timeout

    async def metrics(self, predicate: Callable[[RaftMetrics], bool], what: str = "the condition") -> RaftMetrics:
        """Wait for ``predicate``. The current value is checked first, even if ``timeout`` is 0.

        Raises: WaitTimeout; Stopped; ConfigError if ``predicate`` is async.
        """
        value = self._watch.value
        verdict: object = predicate(value)
        if isinstance(verdict, Coroutine):
            verdict.close()
            raise ConfigError("the predicate of a wait cannot be async", hint="write a plain function of the metrics")
        if verdict:
            return value
        try:
            async with asyncio.timeout(self._timeout):
                while value.running and not self._watch.is_closed:
                    await self._watch.changed()
                    value = self._watch.value
                    if predicate(value):
                        return value
        except TimeoutError:
            obstacle = self._obstacle and self._obstacle()
            parts = (
                f"timed out after {self._timeout} s while waiting for {what}",
                obstacle,
                f"latest: {_brief(value)}",
            )
            raise WaitTimeout("; ".join(filter(None, parts))) from None
        why = "" if value.fatal is None else f": {value.fatal}"
        raise Stopped(f"the node stopped while waiting for {what}{why}")

    async def current_leader(self, node_id: NodeId) -> RaftMetrics:
        return await self.metrics(lambda m: m.current_leader == node_id, f"leader {node_id}")

    async def any_leader(self) -> RaftMetrics:
        return await self.metrics(lambda m: m.current_leader is not None, "a leader")

    async def state(self, state: ServerState) -> RaftMetrics:
        return await self.metrics(lambda m: m.state is state, f"state {state.value}")

    async def vote(self, vote: Vote) -> RaftMetrics:
        return await self.metrics(lambda m: m.vote == vote, f"vote {vote}")

    async def log_index(self, index: int) -> RaftMetrics:
        return await self.metrics(lambda m: index_of(m.last_log_id) == index, f"last log index {index}")

    async def log_index_at_least(self, index: int) -> RaftMetrics:
        return await self.metrics(lambda m: index_of(m.last_log_id) >= index, f"last log index >= {index}")

    async def applied_index(self, index: int) -> RaftMetrics:
        return await self.metrics(lambda m: index_of(m.last_applied) == index, f"applied index {index}")

    async def applied_index_at_least(self, index: int) -> RaftMetrics:
        return await self.metrics(lambda m: index_of(m.last_applied) >= index, f"applied index >= {index}")

    async def voter_ids(self, ids: Iterable[NodeId]) -> RaftMetrics:
        wanted = tuple(sorted(set(ids)))
        return await self.metrics(lambda m: m.membership.membership.voter_ids == wanted, f"voters {wanted}")

    async def snapshot(self, log_id: LogId | None) -> RaftMetrics:
        return await self.metrics(lambda m: m.snapshot == log_id, f"snapshot {log_id}")

    async def purged(self, log_id: LogId | None) -> RaftMetrics:
        return await self.metrics(lambda m: m.purged == log_id, f"purged {log_id}")


def _brief(m: RaftMetrics) -> str:
    return (
        f"{m.id} {m.state.value} term {m.current_term} leader {m.current_leader} last {m.last_log_id}"
        f" committed {m.committed} applied {m.last_applied} voters {m.membership.membership.voter_ids}"
    )


__all__ = ["Wait", "Watch"]
