"""The recipes beside Redis, from one Python process. ``WAITAOF`` needs Redis 7.2 or newer on the ``PATH``."""

import asyncio
import time
from contextlib import AsyncExitStack
from functools import partial
from itertools import count

from redis.asyncio import Redis

from raftkit_core import Replicated
from raftkit_core.recipes import Counters, ExpiringDict, Topics, WorkQueue

from ..baselines import redis
from ..cluster import TESTS, raftkit_servers
from ..measure import VALUE, Meter, Pace, Row, Sample, closed_loop, with_checkpoints

CALLERS = 64
WORKERS = 16
NUMBERS = count()
LOADS = {
    "a job: put, take, ack": "job",
    "a message": "message",
    "`set`": "set",
    "`get`": "get",
    "a rate limit": "limit",
}


class App(Replicated, name="recipes/1"):
    jobs: WorkQueue[bytes]
    events: Topics[bytes]
    cache: ExpiringDict[str, bytes]
    hits: Counters


class OnRaftkit:
    def __init__(self, app: App) -> None:
        self.app = app

    async def job(self) -> None:
        await self.app.jobs.put(VALUE)
        assert await self.app.jobs.ack((await self.app.jobs.take()).receipt)

    async def message(self) -> None:
        await self.app.events.publish("news", VALUE)

    async def set(self) -> None:
        await self.app.cache.set(f"key/{next(NUMBERS) % 1000}", VALUE, 3600)

    async def get(self) -> None:
        assert await self.app.cache.get("known") == VALUE

    async def limit(self) -> None:
        await self.app.hits.increment(f"user/{next(NUMBERS) % 1000}", ttl=60)


class OnRedis:
    """Jobs and messages are entries of streams. With replicas, a write waits until two servers have synced it."""

    def __init__(self, client: Redis, *, waits: bool) -> None:
        self.client, self.waits = client, waits

    async def write(self, *commands: tuple[object, ...]) -> list:
        pipeline = self.client.pipeline(transaction=False)
        for each in *commands, *[("WAITAOF", 1, 1, 0)] * self.waits:
            pipeline.execute_command(*each)
        return await pipeline.execute()

    async def job(self) -> None:
        await self.write(("XADD", "jobs", "*", "item", VALUE))
        taken, *_ = await self.write(("XREADGROUP", "GROUP", "workers", "one", "COUNT", 1, "STREAMS", "jobs", ">"))
        entry = taken[0][1][0][0]
        assert (await self.write(("XACK", "jobs", "workers", entry), ("XDEL", "jobs", entry)))[0] == 1

    async def message(self) -> None:
        await self.write(("XADD", "news", "MAXLEN", "~", 100_000, "*", "item", VALUE))

    async def set(self) -> None:
        await self.write(("SET", f"key/{next(NUMBERS) % 1000}", VALUE, "EX", 3600))

    async def get(self) -> None:
        assert await self.client.get("known") == VALUE

    async def limit(self) -> None:
        await self.write(("INCR", key := f"user/{next(NUMBERS) % 1000}"), ("EXPIRE", key, 60, "NX"))


async def drained(app: App, pids: list[int], uses_work: bool, seconds: float) -> Sample:
    """Workers empty a queue, with ``work`` or with loops of their own."""
    jobs, done = int(1500 * seconds), []
    for first in range(0, jobs, 100):
        await asyncio.gather(*(app.jobs.put(VALUE) for _ in range(first, min(first + 100, jobs))))

    async def handle(job: object) -> None:
        done.append(job)

    async def loop() -> None:
        while True:
            await handle(job := await app.jobs.take())
            await app.jobs.ack(job.receipt)

    meter = Meter(pids)
    workers = [app.jobs.work(handle, concurrency=WORKERS)] if uses_work else [loop() for _ in range(WORKERS)]
    tasks = list(map(asyncio.ensure_future, workers))
    while len(done) < jobs:  # noqa: ASYNC110
        await asyncio.sleep(0.005)
    rate, cpu = jobs / (time.perf_counter() - meter.began), meter.stop()[1]
    await app.jobs.counts().until(lambda counts: not counts.taken)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    return Sample(rate, cpu_us=cpu / jobs * 1e6)


async def recipes(pace: Pace) -> list[Row]:
    async with AsyncExitStack() as stack:
        machine, environment = f"import:{__name__}:App", {"PYTHONPATH": str(TESTS)}
        nodes = await stack.enter_async_context(raftkit_servers("--state-machine", machine, environment=environment))
        app = App(await stack.enter_async_context(nodes.client(await nodes.leader())))
        await app.cache.set("known", VALUE, 3600)
        sides: dict[str, tuple[object, list[int]]] = {"raftkit": (OnRaftkit(app), nodes.pids)}
        for who, replicas in ("Redis, two replicas, `WAITAOF`", 2), ("Redis, defaults", 0):
            client, pids = await stack.enter_async_context(redis.servers(replicas))
            await client.set("known", VALUE)
            await client.xgroup_create("jobs", "workers", mkstream=True)
            sides[who] = OnRedis(client, waits=replicas > 0), pids
        rows = []
        for what, name in LOADS.items():
            runs = {
                who: partial(closed_loop, [getattr(side, name)] * CALLERS, servers=pids, warm_up_calls=2)
                for who, (side, pids) in sides.items()
            }
            rows += await with_checkpoints(f"{what}: {CALLERS} concurrent requests", runs, pace)
        ways = {"raftkit, `work`": True, "raftkit, loops of `take` and `ack`": False}
        runs = {who: partial(drained, app, nodes.pids, uses_work) for who, uses_work in ways.items()}
        return rows + await with_checkpoints(f"jobs for {WORKERS} workers", runs, pace)
