"""The step to level 6 of ``system/1``, on the stores of 0.1.18 with 20,000 leases."""

import asyncio
import time

import clean_commands
import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, lead, ready, start_all, started, stop_all

from raftkit_core.types.keys import KeyRange, Range
from raftkit_http import Client
from suites.faults.trials import others

pytestmark = [pytest.mark.timeout(900), pytest.mark.released, pytest.mark.thorough]

LEASES = 20_000
RENEWED = 200
TTL = 200
WRITER = f"""
import asyncio, sys
from raftkit_http import Client

async def put(client, first):
    for number in range(first, {LEASES}, 100):
        await client.kv_put(f"ttl/{{number}}", b"", ttl={TTL})

async def write():
    async with Client(sys.argv[1:], timeout=30) as client:
        await asyncio.gather(*(put(client, first) for first in range(100)))

asyncio.run(write())
"""


@pytest.mark.parametrize("version", ["0.1.18"])
async def test_no_lease_ends_early_and_all_end_although_the_leader_changes(old_python, tmp_path, monkeypatch):
    monkeypatch.setattr("mixed_cluster.SETTINGS", '[raft]\nsnapshot_policy = "logs:5000"\n')

    async def renew():
        for record in (await client.kv_range(Range(KeyRange.of_prefix("ttl/"), limit=RENEWED))).records:
            promised[record.key] = time.monotonic() + TTL
            await client.lease_keep_alive(record.lease)

    async def count_after(seconds):
        await asyncio.sleep(seconds)
        present = {each.key for each in await client.kv_list("ttl/", limit=LEASES)}
        assert [key for key, until in promised.items() if key not in present and until > time.monotonic()] == []
        return len(present)

    with started(tmp_path, *[Release(old_python)] * 3, storage=SEGMENTS) as cluster:
        await ready(cluster)
        promised = dict.fromkeys((f"ttl/{number}" for number in range(LEASES)), time.monotonic() + TTL)
        clean_commands.run(old_python, "-c", WRITER, *cluster.addresses, cwd=tmp_path, seconds=120)
        await stop_all(cluster)
        await start_all(cluster, Release(TODAY))
        async with Client(cluster.addresses, timeout=30) as client:
            await renew()
            while (await client.status()).levels["system/1"].level < 6:
                assert await count_after(5) == LEASES
            await renew()
            risen = changed = time.monotonic()
            changes = 0
            while await count_after(5):
                assert time.monotonic() < risen + TTL + 120 * changes + 10
                if time.monotonic() > changed + 100:
                    await lead(cluster, others(cluster, await cluster.leader())[0])
                    changed, changes = time.monotonic(), changes + 1
                    assert changes < 4, "each change gives the full time again"
