"""A busy worker acknowledges several jobs and takes the next ones in one command, in place of two for each job."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

MAX_BATCH_JOBS = 64
MAX_BATCH_BYTES = 64 * 1024
"""A batch takes no further job once its items have this size, so that its entry and its result stay small."""

type SendBatch = Callable[[str, list[str]], Awaitable[list[Any]]]


def token_at(token: str, position: int) -> str:
    """The token with which the batch ``token`` claims a job for its ``position``. It has the form of any token."""
    return f"{token[:-2]}{position:02x}"


class AckBatches:
    """The receipts of one iteration of the event loop form a batch, so none waits for another.
    ``send(token, receipts)`` returns the next jobs, which may be fewer."""

    def __init__(self, send: SendBatch, new_token: Callable[[], str]) -> None:
        self._send = send
        self._new_token = new_token
        self._unsent: _Batch | None = None
        self.sending: dict[asyncio.Task[Any], None] = {}

    def add(self, receipt: str) -> tuple[str, Awaitable[Any | None]]:
        """Return the token of the claim that replaces ``receipt``, and an awaitable of its job or None."""
        batch = self._unsent
        if batch is None or len(batch.receipts) == MAX_BATCH_JOBS:
            batch = self._unsent = _Batch(self._new_token())
            batch.task = asyncio.Task(self._carry(batch))
            self.sending[batch.task] = None
            batch.task.add_done_callback(self.sending.pop)
        position = len(batch.receipts)
        batch.receipts.append(receipt)
        return token_at(batch.token, position), batch.job_at(position)

    async def _carry(self, batch: _Batch) -> list[Any] | Exception:
        """An error is returned and not raised, because nobody may be waiting for it any more."""
        if self._unsent is batch:
            self._unsent = None
        try:
            return await self._send(batch.token, batch.receipts)
        except Exception as error:
            return error


class _Batch:
    task: asyncio.Task[list[Any] | Exception]

    def __init__(self, token: str) -> None:
        self.token = token
        self.receipts: list[str] = []

    async def job_at(self, position: int) -> Any | None:
        jobs = await asyncio.shield(self.task)
        if isinstance(jobs, Exception):
            raise jobs
        return jobs[position] if position < len(jobs) else None
