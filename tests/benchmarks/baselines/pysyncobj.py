"""A program that embeds a node of PySyncObj, and calls a replicated method in its cheapest way: with callbacks.

It has no journal: PySyncObj 0.3.17 does not sync it, so a journal would promise no more than memory does.
"""

import asyncio
import gc
import json
import random
import sys
import threading
import time
from contextlib import AbstractAsyncContextManager
from typing import Any

import msgspec

from ..cluster import Program, addresses, answer_requests, running
from ..measure import VALUE, Meter
from ..shop import FILL_BATCH, Order, plain_shop

FOR_MANY = {"appendEntriesUseBatch": True, "appendEntriesPeriod": 0.0005, "autoTickPeriod": 0.001}
"""Its best steady rate with many calls outstanding. A longer period limits the rate, because each caller gets one call
into a batch. With a shorter one, some turns are faster, but others collapse or lose calls."""
FOR_ONE = {"appendEntriesUseBatch": False}
"""Its best rate with one call at a time."""
LOST_AFTER_SECONDS = 5


def pysyncobj_nodes(settings: dict[str, Any], orders: int = 0) -> AbstractAsyncContextManager[tuple[Program, ...]]:
    members = [url.removeprefix("http://") for url in addresses().values()]
    common = {"members": members, "settings": settings, "orders": orders}
    return running(*(Program("baselines.pysyncobj", own=own, **common) for own in members))


class Measuring:
    """What the benchmark may ask of the program."""

    def __init__(self, own: str, members: list[str], settings: dict[str, Any], orders: int) -> None:
        from pysyncobj import SyncObj, SyncObjConf, replicated

        shop, self._orders = plain_shop(Order)(), orders
        for first in range(0, orders, FILL_BATCH):
            shop.fill(first)
        gc.freeze()

        class Table(SyncObj):
            def __init__(self) -> None:
                super().__init__(own, [other for other in members if other != own], SyncObjConf(**settings))
                self.rows: dict[str, bytes] = {}

            @replicated
            def put(self, key: str, value: bytes) -> None:
                self.rows[key] = value

            @replicated
            def pay(self, key: int) -> Order:
                return shop.pay(key)

        self._table = Table()

    async def is_leader(self) -> bool:
        status = self._table.getStatus()
        return bool(status["leader"] == status["self"])

    async def call(
        self, outstanding: int, seconds: float, servers: list[int], name: str = "put"
    ) -> dict[str, Any] | None:
        """Returns None if a call got no response. That happens when the leader changes during the turn."""
        latencies: list[float] = []
        ended = threading.Semaphore(0)
        meter = Meter(servers)

        def call(key: str) -> None:
            began = time.perf_counter()

            def done(_result: None, error: int) -> None:
                now = time.perf_counter()
                if not error:
                    latencies.append(now - began)
                if now < meter.began + seconds:
                    call(key)
                else:
                    ended.release()

            if name == "pay":
                self._table.pay(random.randrange(self._orders), callback=done)
            else:
                self._table.put(key, VALUE, callback=done)

        for number in range(outstanding):
            call(f"key{number:08d}")
        for _ in range(outstanding):
            if not ended.acquire(timeout=seconds + LOST_AFTER_SECONDS):
                print("PySyncObj has lost a call, so this turn does not count", file=sys.stderr)
                return None
        return msgspec.to_builtins(meter.sample(latencies))


if __name__ == "__main__":
    asyncio.run(answer_requests(Measuring(**json.loads(sys.argv[1]))))
