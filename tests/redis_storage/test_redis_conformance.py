"""The conformance kit, run on every Redis server found. Redis-specific faults are tested in the other files here."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.testing.conformance.log_storage import LogStorageConformance
from redis_storage.redis_servers import break_next_exchange

pytestmark = pytest.mark.slow


class TestRedisLogStorage(LogStorageConformance):
    data_dir: Path | None = None

    @pytest.fixture(autouse=True)
    def _place(self, store: Any, redis_server: Any) -> None:
        self.store = store
        self.server = redis_server
        store.data_dir = self.data_dir
        self.meta, self.log = f"{{{store.prefix}}}:meta", f"{{{store.prefix}}}:log"

    def opener(self) -> Callable[[], RaftLogStorage]:
        return self.store.make  # type: ignore[no-any-return]

    async def make_next_write_fail(self, storage: Any) -> None:
        break_next_exchange(storage)

    async def damage_entry(self, opener: Any, index: int) -> None:
        blob = self.server.command("LINDEX", self.log, index)
        self.server.command("LSET", self.log, index, blob[:-2] + bytes([blob[-2] ^ 1]) + blob[-1:])

    async def remove_entry(self, opener: Any, index: int) -> None:
        self.server.command("LREM", self.log, 1, self.server.command("LINDEX", self.log, index))

    async def store_exists(self, opener: Any) -> bool:
        return bool(self.server.command("KEYS", f"*{self.store.prefix}*"))

    async def damage_vote(self, opener: Any) -> None:
        blob = self.server.command("HGET", self.meta, "vote")
        self.server.command("HSET", self.meta, "vote", blob[:-2] + bytes([blob[-2] ^ 1]) + blob[-1:])
