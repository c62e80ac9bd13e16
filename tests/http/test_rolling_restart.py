"""Three real nodes are restarted one by one during writes, without errors or lost data."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from real_cluster import real_cluster
from writers import Writers

from raftkit_core.types.kv import Put, WriteResult
from raftkit_http import Client

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

WRITERS = 8


@pytest.mark.claim("rule-lost-answers-leaders")
@pytest.mark.parametrize("how", ["session", "plain"])
async def test_a_rolling_restart_under_writers_shows_no_error_and_loses_nothing(tmp_path: Path, how: str) -> None:
    async with real_cluster(tmp_path) as cluster, Client(list(cluster.urls.values()), timeout=20) as client:
        for name in cluster.urls:
            await cluster.caught_up(client, name)
        async with client.open_session() as session:

            async def put_once(key: str) -> Any:
                return await session.kv_put(key, key.encode())

            async def put_plainly(key: str) -> Any:
                return await client.kv_put(key, key.encode())

            writers = Writers(put_once if how == "session" else put_plainly)
            writing = [asyncio.ensure_future(writers.run(number)) for number in range(WRITERS)]
            seconds: dict[str, float] = {}
            leader = (await client.status()).leader
            for name in sorted(cluster.urls, key=lambda node: node != leader):
                seconds[name] = await cluster.stop(name)
                cluster.start(name)
                await cluster.caught_up(client, name)
            writers.may_stop.set()
            await asyncio.gather(*writing)
            print(f"{how}: {len(writers.written)} writes, slowest {writers.slowest:.2f} s, stops {seconds}")
            assert writers.errors == []
            assert max(seconds.values()) < 5, "closing is bounded"
            held = {item.key: item.revision for item in await client.kv_list("w", limit=100_000)}
            assert held == writers.written


async def test_killing_leaders_causes_no_errors_or_duplicate_writes_in_a_session(tmp_path: Path) -> None:
    async with real_cluster(tmp_path) as cluster, Client(list(cluster.urls.values()), timeout=20) as client:
        for name in cluster.urls:
            await cluster.caught_up(client, name)
        async with client.open_session() as session:

            async def put_once(key: str) -> Any:
                done = await session.write(Put(key, key.encode(), if_revision=0), timeout=30)
                return WriteResult(**done)

            writers = Writers(put_once)
            writing = [asyncio.ensure_future(writers.run(number)) for number in range(WRITERS)]
            for _ in range(3):
                leader = str((await client.status()).leader)
                cluster.kill(leader)
                await asyncio.sleep(1.5)
                cluster.start(leader)
                await cluster.caught_up(client, leader)
            writers.may_stop.set()
            await asyncio.gather(*writing)
            print(f"kill -9: {len(writers.written)} writes, slowest {writers.slowest:.2f} s")
            # A write that was applied twice would raise PreconditionFailed, because each key is written only if it is
            # new.
            assert writers.errors == []
            held = {item.key: item.revision for item in await client.kv_list("w", limit=100_000)}
            assert held == writers.written
