"""Writers of unique keys, whose outcomes can be compared with the cluster's state."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from raftkit_core.errors import RaftError
from raftkit_core.testing.cluster import outcome


class Writers:
    """Writers that each write unique keys in sequence, until ``may_stop`` is set and ``at_least`` keys are written."""

    def __init__(self, put: Callable[[str], Awaitable[Any]], at_least: int = 1000) -> None:
        self._put = put
        self._at_least = at_least
        self.written: dict[str, int] = {}
        self.errors: list[str] = []
        self.slowest = 0.0
        self.may_stop = asyncio.Event()

    async def run(self, number: int) -> None:
        count = 0
        while not self.may_stop.is_set() or len(self.written) < self._at_least:
            key = f"w{number}/{count:05}"
            count += 1
            started = time.monotonic()
            done = await outcome(self._put(key))
            self.slowest = max(self.slowest, time.monotonic() - started)
            if isinstance(done, RaftError):
                self.errors.append(f"{key}: {done.code} {done}")
            else:
                assert done.previous_revision == 0, f"{key} was written twice"
                self.written[key] = done.revision
            await asyncio.sleep(0.005)
