"""Many timers and many waiters, among three ``raftkit node run`` processes. ``-s`` shows the figures."""

import asyncio
import json
import time
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from benchmarks.cluster import get, raftkit_servers
from benchmarks.measure import cpu_seconds
from core.replicated.reminders import Crowd
from raftkit_http import Client

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


@asynccontextmanager
async def crowd(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    async with raftkit_servers("--state-machine", "import:core.replicated.reminders:Crowd") as servers:
        yield servers, await servers.leader()


async def status(url):
    return json.loads(await get(f"{url}/v1/status"))["data"]


@pytest.mark.parametrize(("count", "work_ms"), [(100_000, 0), (1000, 10)])
async def test_timers_that_are_due_at_once_cause_no_election(monkeypatch, count, work_ms):
    async with crowd(monkeypatch) as (servers, leader), Client([leader], timeout=60) as client:
        app = Crowd(client)
        term = (await status(leader))["term"]
        due_ms = await app.now() + 1000 + count // 5
        for _ in range(count // 1000):
            await app.schedule(1000, due_ms, work_ms)
        await app.fired_count().until(timeout=120)
        began, writes = time.monotonic(), []
        while await app.fired_count() < count:
            sent = time.monotonic()
            await app.call(-1)
            writes.append(time.monotonic() - sent)
            await asyncio.sleep(0.05)
        seconds = time.monotonic() - began
        assert await app.fired_count() == count
        for url in servers.urls.values():
            assert ((found := await status(url))["term"], found["diverged"]) == (term, [])
        print(f"\n{count:,} timers of {work_ms} ms in {seconds:.1f} s; slowest write {max(writes) * 1000:.0f} ms")


async def test_two_hundred_waiters_write_nothing_and_each_gets_its_result(monkeypatch):
    async with crowd(monkeypatch) as (servers, leader), AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        clients = [await stack.enter_async_context(Client([leader], timeout=60)) for _ in range(201)]
        client, pids = (
            clients.pop(),
            [servers.processes[name].pid for name, url in servers.urls.items() if url == leader],
        )

        async def leaders_cpu_percent(writes_per_second):
            began, used = time.monotonic(), cpu_seconds(pids)
            for _ in range(5 * writes_per_second):
                await asyncio.gather(Crowd(client).call(-1), asyncio.sleep(1 / writes_per_second))
            await asyncio.sleep(began + 5 - time.monotonic())
            return round(100 * (cpu_seconds(pids) - used) / (time.monotonic() - began))

        alone = [await leaders_cpu_percent(rate) for rate in (0, 100)]
        first = await Crowd(client).call(-1)
        waits = [group.create_task(Crowd(each).is_called(at).until(timeout=200)) for at, each in enumerate(clients)]
        await asyncio.sleep(3)
        awaited = [await leaders_cpu_percent(rate) for rate in (0, 100)]
        assert not any(each.done() for each in waits)
        for ticket in range(200):
            await Crowd(client).call(ticket)
        assert await asyncio.gather(*waits) == [True] * 200
        assert await Crowd(client).call(-1) == first + 500 + 200 + 1
        print(f"\nleader's CPU in % when idle and at 100 writes/s: {alone} alone, {awaited} with 200 waiters")
