"""Many watchers, and reads of many keys, beside etcd from Python."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import cycle
from typing import Any

from raftkit_core.types.keys import KeyRange

from ..baselines.etcd import Etcd, etcd_cluster
from ..cluster import LIMIT_SECONDS, Servers, raftkit_servers
from ..measure import VALUE, Pace, Row, Sample, closed_loop, with_checkpoints
from .beside_etcd import ALONE, PYTHON, RAFTKIT, Load, with_aetcd, with_clients

WATCHES_PER_CLIENT = 50


class Watchers:
    """Counts the events of many watches on one cluster."""

    def __init__(self, put: Callable[[str], Awaitable[object]], pids: list[int]) -> None:
        self.put = put
        self._pids = pids
        self._missing = 0
        self._complete = asyncio.Event()

    async def follow(self, events: AsyncIterator[Any]) -> None:
        async for _ in events:
            self._missing -= 1
            if not self._missing:
                self._complete.set()

    async def notify(self, key: str, count: int) -> None:
        """Write ``key``, and wait until ``count`` watchers have the change."""
        self._missing = count
        self._complete.clear()
        await self.put(key)
        await asyncio.wait_for(self._complete.wait(), LIMIT_SECONDS)

    async def lone_writes(self, keys: list[str], seconds: float) -> Sample:
        in_turn = cycle(keys)
        return await closed_loop([lambda: self.put(next(in_turn))], seconds, self._pids)

    async def broadcasts(self, keys: list[str], seconds: float) -> Sample:
        return await closed_loop([partial(self.notify, keys[0], len(keys))], seconds, self._pids, warm_up_calls=1)


@asynccontextmanager
async def watching(
    cluster: Servers | Etcd, prefixes: list[str], per_client: int = WATCHES_PER_CLIENT
) -> AsyncIterator[Watchers]:
    """Open a watch for each prefix at the leader, and wait until each has had an event."""
    count = -(-len(prefixes) // per_client)
    async with AsyncExitStack() as stack:
        if isinstance(cluster, Etcd):
            writer, *clients = await stack.enter_async_context(cluster.python_clients(count + 1))
            watchers = Watchers(lambda key: writer.put(key.encode(), VALUE), cluster.pids)
            watches = [await client.watch_prefix(prefix.encode()) for prefix, client in zip(prefixes, cycle(clients))]
        else:
            url = await cluster.leader()
            writer, *clients = [await stack.enter_async_context(cluster.client(url)) for _ in range(count + 1)]
            watchers = Watchers(lambda key: writer.kv_put(key, VALUE), cluster.pids)
            start = (await writer.kv_put("start", VALUE)).revision
            watches = [client.watch(prefix, from_revision=start) for prefix, client in zip(prefixes, cycle(clients))]
        tasks = [asyncio.create_task(watchers.follow(watch)) for watch in watches]
        try:
            for prefix in set(prefixes):
                await watchers.notify(prefix, prefixes.count(prefix))
            yield watchers
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def watchers(pace: Pace) -> list[Row]:
    distinct = [f"workers/{number}/" for number in range(pace.many)]
    same = ["config/"] * pace.many
    loads = {
        f"lone writes beside {pace.many:,} watchers of other keys": (
            Watchers.lone_writes,
            distinct,
            WATCHES_PER_CLIENT,
        ),
        f"one change to {pace.many:,} watchers": (Watchers.broadcasts, same, WATCHES_PER_CLIENT),
        f"one change to {pace.many:,} watchers of one client": (Watchers.broadcasts, same, pace.many),
    }
    rows = []
    async with etcd_cluster() as etcd:
        for what, (run, prefixes, per_client) in loads.items():
            async with (
                raftkit_servers("--storage", pace.storage) as servers,
                watching(servers, prefixes, per_client) as ours,
                watching(etcd, prefixes, per_client) as theirs,
            ):
                contenders = {RAFTKIT: partial(run, ours, prefixes), PYTHON: partial(run, theirs, prefixes)}
                rows += await with_checkpoints(what, contenders, pace)
    return rows


async def ranges(pace: Pace) -> list[Row]:
    keys = [f"{folder}/{number:03}" for folder in "abc" for number in range(100)]

    async def ours(client: Any) -> None:
        assert len((await client.kv_range(KeyRange.of_prefix("b/"))).records) == 100

    async def theirs(client: Any) -> None:
        assert len(list(await client.get_prefix(b"b/"))) == 100

    rows = []
    async with (
        raftkit_servers("--storage", pace.storage) as memory,
        raftkit_servers("--storage", pace.storage, "--state-machine", "sqlite-kv:state.db") as durable,
        etcd_cluster() as etcd,
    ):
        for servers in memory, durable:
            async with servers.client(await servers.leader()) as client:
                await asyncio.gather(*(client.kv_put(key, VALUE) for key in keys))
        async with etcd.python_clients(1) as (client,):
            await asyncio.gather(*(client.put(key.encode(), VALUE) for key in keys))
        for load in ALONE, Load("16 concurrent requests", 16, clients=1, etcd_clients=1):
            contenders = {
                RAFTKIT: partial(with_clients, memory, load, ours),
                f"{RAFTKIT}, `sqlite-kv`": partial(with_clients, durable, load, ours),
                PYTHON: partial(with_aetcd, etcd, load, theirs),
            }
            rows += await with_checkpoints(f"ranges of 100 keys: {load.name}", contenders, pace)
    return rows
