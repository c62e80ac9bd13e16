"""The conformance kit for state machines, run for ``redis-kv`` on every Redis server found."""

from collections.abc import Sequence
from typing import Any

import pytest

from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.plugins.url import AdapterUrl
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.testing.conformance.machine_case import Opener
from raftkit_core.testing.conformance.state_machine import StateMachineConformance
from raftkit_redis.plugin import make_kv_machine
from raftkit_sqlite import SqliteKvStateMachine
from redis_storage.redis_servers import break_next_exchange

pytestmark = pytest.mark.slow


class TestRedisKv(StateMachineConformance):
    places = 0

    @pytest.fixture(autouse=True)
    def _place(self, store: Any, redis_server: Any) -> None:
        self.server, self.prefix = redis_server, store.prefix
        self.url = f"redis-kv://127.0.0.1:{redis_server.port}/0?prefix={store.prefix}"

    def opener(self) -> Opener:
        self.places += 1
        # the first store is at the plain URL, where the kit's writer process opens it
        url = AdapterUrl.parse(f"{self.url}-{self.places}" if self.places > 1 else str(self.url))
        return lambda: make_kv_machine(url, self.context())

    def relatives(self) -> Sequence[Opener]:
        return [KvStateMachine, lambda: SqliteKvStateMachine(self.folder / "relative.db")]

    async def store_exists(self, opener: Opener) -> bool:
        return bool(self.server.command("KEYS", f"*{self.prefix}*"))

    async def make_next_write_fail(self, machine: RaftStateMachine) -> None:
        break_next_exchange(machine)
