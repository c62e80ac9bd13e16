"""How long a read or a write waits for a server that does not serve it."""

from __future__ import annotations

import asyncio

from redis import exceptions as driver

from raftkit_core.errors import StoreLostWrites
from raftkit_redis.options import RedisOptions
from raftkit_redis.translate import CONNECTION_ERRORS

_NOT_READY = (driver.BusyLoadingError, driver.TimeoutError, TimeoutError, StoreLostWrites)


def is_busy(error: BaseException) -> bool:
    """Whether Redis has refused a command because it runs a long script."""
    return isinstance(error, driver.ResponseError) and str(error).startswith("BUSY ")


class Patience:
    """A server gets ``timeout_ms``. One that loads or pauses gets ``loading_timeout_ms`` more."""

    def __init__(self, options: RedisOptions) -> None:
        self._options = options
        self._now = asyncio.get_running_loop().time
        self._began = self._now()
        self._seconds = options.timeout_s

    def lasts(self, error: BaseException, *, is_closing: bool = False) -> bool:
        """Whether to try again after ``error``."""
        if is_busy(error) or isinstance(error, _NOT_READY):
            self._seconds = self._options.timeout_s + self._options.loading_timeout_s
        elif isinstance(error, driver.AuthenticationError) or not isinstance(error, CONNECTION_ERRORS):
            return False
        return self._now() - self._began < (self._options.timeout_s if is_closing else self._seconds)
