"""Those who add no load, and must not suffer from it. Each surrounds the load, and raises if it has suffered."""

import asyncio
from contextlib import asynccontextmanager

from suites.client_simulation.overload.bottlenecks import Archive

STEADY_SECONDS = 15
"""Whatever arrives before the first slow measurement is admitted. The cluster has worked that off by this time."""


@asynccontextmanager
async def beside(work):
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        if not task.cancel():
            task.result()
        await asyncio.wait([task])


def lock_holder(client, cluster):
    async def hold():
        async with client.lock("job"):
            await asyncio.Event().wait()

    return beside(hold())


@asynccontextmanager
async def lease_holder(client, cluster):
    """Keeps one lease alive, and lets another expire."""

    async def renew():
        while True:
            await client.lease_keep_alive(kept, timeout=15)
            await asyncio.sleep(3)

    kept = await client.lease_grant(10)
    await client.kv_put("expires", b"", ttl=STEADY_SECONDS)
    async with beside(renew()):
        yield
    assert await client.kv_get("expires") is None


@asynccontextmanager
async def timer(client, cluster):
    await Archive(client).ring()
    yield
    assert await Archive(client).delay_ms() < 4000


@asynccontextmanager
async def operator(client, cluster):
    async def work():
        await asyncio.sleep(STEADY_SECONDS)
        await client.status()
        spare = cluster.hosts[3]
        await client.admin.add_learner(spare.name, spare.node, blocking=False)
        await client.admin.remove_nodes([spare.name])
        done.set()

    done = asyncio.Event()
    async with beside(work()):
        yield
    assert done.is_set(), "a change of the membership has not ended"
