"""The one owner of a node's background tasks."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from raftkit_core.errors import PluginError, StorageError
from raftkit_core.runtime.views import StateView
from raftkit_core.util.timeouts import CLOSE_SECONDS, bounded, cancelled

log = logging.getLogger("raftkit.runtime")

Job = Callable[[], Awaitable[None]]

FAILING_SECONDS = 60.0
"""For how long a job counts as failing after an error."""


class Jobs:
    """Runs jobs between the start and the shutdown of a node. A job that fails stops the node."""

    def __init__(self, core: StateView) -> None:
        self._core = core
        self._waiting: list[tuple[Job, str]] | None = []
        """The jobs to run at the start; None afterwards."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self.closers: list[Callable[[], Awaitable[None]]] = []
        self.is_closed = False
        self._failed_at: dict[str, float] = {}

    def report_failure(self, name: str, error: Exception) -> None:
        """Report the error of a job that will be started again."""
        log.error("node %s: the job %s has failed, and starts again", self._core.engine.config.id, name, exc_info=error)
        self._failed_at[name] = self._core.clock.monotonic()

    @property
    def failing(self) -> list[str]:
        now = self._core.clock.monotonic()
        return [name for name, at in self._failed_at.items() if now - at < FAILING_SECONDS]

    def run(self, job: Job, name: str) -> None:
        if self._waiting is None:
            self.spawn(_called(job), f"{name}-{self._core.engine.config.id}")
        else:
            self._waiting.append((job, name))

    def start(self) -> None:
        waiting, self._waiting = self._waiting or [], None
        for job, name in waiting:
            self.run(job, name)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run ``work`` in a task. Once the shutdown has begun, the task is cancelled before its first step."""
        task = asyncio.Task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self.supervise)
        if self.is_closed:
            task.cancel()
        return task

    def has(self, task: object) -> bool:
        return task in self._tasks

    def supervise(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None and self._core.fatal is None:
            log.error("the job %s has failed", task.get_name())
            # A node without a log can save nothing, but its memory may be the last copy of the state.
            if self._core.file_faults.is_withdrawn and isinstance(error, StorageError):
                self._core.file_faults.withdraw()  # for good, because it must not serve again without this job
            else:
                self._core.fail(error)

    async def close(self) -> None:
        """Cancel all jobs, then call the closers, last first. Whatever does not end in time is abandoned."""
        self.is_closed = True
        await cancelled(*self._tasks)
        for close in reversed(self.closers):
            await bounded(_called(close), 3 * CLOSE_SECONDS, f"node {self._core.engine.config.id}: a service")


async def _called(function: Callable[[], Awaitable[None]]) -> None:
    await function()


def checked[F](function: F) -> F:
    """Raises: PluginError if a program has passed the result of a call, where the function itself is wanted."""
    if not callable(function):
        raise PluginError(
            f"{function!r} is not a function", hint="pass the function or class itself, without calling it"
        )
    return function
