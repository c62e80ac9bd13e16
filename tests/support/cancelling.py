"""The two ways in which applications cancel a task. The fixture ``canceller`` gives a test each of them."""

import asyncio

import pytest


class PlainCanceller:
    """Cancels once, as ``asyncio.timeout`` and task groups do."""

    def start(self, work):
        return asyncio.ensure_future(work)

    def cancel(self, task):
        task.cancel()

    async def end(self, *tasks):
        for task in tasks:
            self.cancel(task)
        await asyncio.wait(tasks)

    async def end_after(self, steps, work):
        """Cancel ``work`` after ``steps`` iterations of the event loop. Return its task, which has ended."""
        task = self.start(work)
        for _ in range(steps):
            await asyncio.sleep(0)
        await self.end(task)
        return task


class ScopeCanceller(PlainCanceller):
    """Cancels every await until the work has ended, as Starlette does."""

    def __init__(self):
        self._anyio = pytest.importorskip("anyio", reason="needs `uv run --group hosts`")
        self._scopes = {}

    def start(self, work):
        async def in_scope():
            with scope:
                return await work
            raise asyncio.CancelledError

        scope = self._anyio.CancelScope()
        task = asyncio.ensure_future(in_scope())
        self._scopes[task] = scope
        return task

    def cancel(self, task):
        self._scopes[task].cancel()


@pytest.fixture(params=[PlainCanceller, ScopeCanceller], ids=["once", "scope"])
def canceller(request):
    return request.param()
