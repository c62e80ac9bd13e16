"""A second connection for reads, so that they do not wait for writes."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from redis import exceptions as driver

from raftkit_core.errors import StorageError, StorageLocked
from raftkit_core.util.loop_lock import LoopLock
from raftkit_redis.high_water_mark import lost_writes
from raftkit_redis.hints import change_setting
from raftkit_redis.link import Argument, RedisLink
from raftkit_redis.options import RedisOptions
from raftkit_redis.patience import Patience
from raftkit_redis.scripts import Script
from raftkit_redis.server_check import eviction_policy
from raftkit_redis.session import RECONNECT_PAUSE_S, FencedSession, check_status
from raftkit_redis.translate import DRIVER_ERRORS, translate

logger = logging.getLogger("raftkit.redis")


class FencedReader:
    """Runs read-only scripts. May reconnect and repeat them, because they change nothing."""

    def __init__(self, options: RedisOptions, client_name: str) -> None:
        self._options = options
        self._link = RedisLink(options, client_name)
        self._lock = LoopLock()
        self._is_closed = False
        self._may_evict = False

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
        epoch = connection.epoch
        tail: list[Argument] = [len(keys), *keys, connection.reads_as or connection.owner, *arguments]
        (response,) = await self.exchange([["EVALSHA", script.sha, *tail]], subject=subject)
        if isinstance(response, driver.NoScriptError):
            (response,) = await self.exchange([["EVAL", script.source, *tail]], subject=subject)
        try:
            if isinstance(response, Exception):
                raise response
            if connection.reads_as and response[0] in (b"OK", b"ABSENT") and int(response[1]) > confirmed:
                raise StorageLocked(
                    f"{self._options.location} has changed while it was read, so its node still runs",
                    subject=subject,
                    verb="read",
                    hint="stop the node",
                )
            check_status(response, self._options, subject=subject, verb="read", epoch=epoch)
        except driver.RedisError as error:
            raise translate(error, location=self._options.location, subject=subject, verb="read") from error
        if int(response[1]) < confirmed:
            raise lost_writes(
                f"{self._options.location} is at change {int(response[1])}, but it had confirmed change {confirmed}"
            )
        return list(response)

    async def exchange(self, commands: list[list[Argument]], *, subject: str) -> list[Any]:
        """Wait for a server that is away, loads its data or pauses. Raises: StorageError or a subclass."""
        patience = Patience(self._options, self._link.contact)
        async with self._lock():
            while not self._is_closed:
                try:
                    if not await self._link.is_clean():
                        await self._link.connect()
                    return await self._link.exchange(commands, self._options.timeout_s)
                except DRIVER_ERRORS as error:
                    if not patience.lasts(error):
                        raise translate(error, location=self._options.location, subject=subject, verb="read") from error
                await asyncio.sleep(RECONNECT_PAUSE_S)
        raise StorageError(f"{self._options.location} is closed", subject=subject, verb="read")

    async def warn_of_eviction(self) -> None:
        """The node goes on: a stop would not save its keys, and its memory may soon be the last copy of the state."""
        (info,) = await self.exchange([["INFO", "memory"]], subject="store")
        policy = eviction_policy(info)
        if policy is not None and not self._may_evict:
            logger.error(
                "%s may evict keys now, and the next start or reconnect refuses it: maxmemory-policy is %s; %s",
                self._options.server,
                policy,
                change_setting("maxmemory-policy", "noeviction"),
            )
        self._may_evict = policy is not None

    async def close(self) -> None:
        self._is_closed = True
        async with self._lock():
            await self._link.disconnect()
