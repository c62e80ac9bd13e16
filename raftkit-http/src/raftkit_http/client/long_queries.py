"""Tells a long query from a frozen node or a dead connection, so that the query runs on one node only."""

import asyncio
import os
from collections.abc import Awaitable
from contextlib import suppress

import aiohttp
from msgspec.structs import replace

from raftkit_http.client.exchange import Answer, Lost, Outgoing, Progress, exchange, is_confirmed, reason_of
from raftkit_http.client.retry import hedged
from raftkit_http.protocol.schema import CONFIRM_HEADER, QUERY_HEADER


class PatientQuery:
    """A query with a random id. While it has no response, the client asks its node whether that id is running."""

    def __init__(self, session: aiohttp.ClientSession, progress: Progress) -> None:
        self._progress = progress
        self._session = session
        self._header = {QUERY_HEADER: os.urandom(8).hex()}

    def exchange[T](
        self, endpoint: str, outgoing: Outgoing, into: type[T], timeout: float, share: float
    ) -> Awaitable[Answer[T]]:
        """As ``exchange``, but the ``share`` of the time restarts whenever the node says that the query runs."""

        async def stay(response: Awaitable[Answer[T]]) -> Answer[T]:
            answer: Answer[T] | None = await hedged(response, lambda: self.silence(endpoint, share), share / 2)
            if answer is None:
                raise Lost(reason_of(TimeoutError()))
            return answer

        headers = {**outgoing.headers, **self._header, CONFIRM_HEADER: str(max(int(share * 900), 1))}
        outgoing = replace(outgoing, headers=headers)
        return exchange(
            self._session,
            endpoint,
            outgoing,
            into,
            timeout,
            around=stay if share < timeout else None,
            progress=self._progress,
        )

    async def silence(self, endpoint: str, share: float) -> None:
        """Return when the node has not confirmed the query for ``share`` seconds, of which half have passed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(share / 2) as limit:
                while True:
                    if await is_confirmed(self._session, endpoint, QUERY_HEADER, self._header[QUERY_HEADER]):
                        limit.reschedule(asyncio.get_running_loop().time() + share)
                    await asyncio.sleep(share / 3)
        await self._progress.silence(share)
