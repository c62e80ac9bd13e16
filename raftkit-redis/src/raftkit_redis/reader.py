"""A second connection for reads, so that they do not wait for writes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from redis import exceptions as driver

from raftkit_core.errors import StorageError
from raftkit_redis.high_water_mark import lost_writes
from raftkit_redis.link import Argument, RedisLink
from raftkit_redis.options import RedisOptions
from raftkit_redis.scripts import Script
from raftkit_redis.session import FencedSession, check_status
from raftkit_redis.translate import DRIVER_ERRORS, translate


class FencedReader:
    """Runs read-only scripts. May reconnect and repeat them, because they change nothing."""

    def __init__(self, options: RedisOptions, client_name: str) -> None:
        self._options = options
        self._link = RedisLink(options, client_name)
        self._lock = asyncio.Lock()
        self._is_closed = False

    async def ask(
        self,
        script: Script,
        keys: Sequence[str],
        arguments: Sequence[Argument],
        connection: FencedSession,
        *,
        subject: str,
    ) -> list[Any]:
        """Run a read-only script with the owner id of ``connection``, so that it fails if another process has taken
        over the store. The response starts with ``OK`` and the sequence number of the last change.

        Raises: StorageError or a subclass; StoreLostWrites if Redis has lost changes that it had confirmed.
        """
        confirmed = connection.seq
        tail: list[Argument] = [len(keys), *keys, connection.owner, *arguments]
        (response,) = await self.exchange([["EVAL", script.source, *tail]], subject=subject)
        try:
            if isinstance(response, Exception):
                raise response
            check_status(response, self._options, subject=subject, verb="read")
        except driver.RedisError as error:
            raise translate(error, location=self._options.location, subject=subject, verb="read") from error
        if int(response[1]) < confirmed:
            raise lost_writes(
                f"{self._options.location} is at change {int(response[1])}, but it had confirmed change {confirmed}"
            )
        return list(response)

    async def exchange(self, commands: list[list[Argument]], *, subject: str) -> list[Any]:
        """Raises: StorageError or a subclass."""
        async with self._lock:
            if self._is_closed:
                raise StorageError(f"{self._options.location} is closed", subject=subject, verb="read")
            try:
                if not await self._link.is_clean():
                    await self._link.connect()
                try:
                    return await self._link.exchange(commands, self._options.timeout_s)
                except driver.ConnectionError:
                    await self._link.connect()
                    return await self._link.exchange(commands, self._options.timeout_s)
            except DRIVER_ERRORS as error:
                raise translate(error, location=self._options.location, subject=subject, verb="read") from error

    async def close(self) -> None:
        async with self._lock:
            self._is_closed = True
            await self._link.disconnect()
