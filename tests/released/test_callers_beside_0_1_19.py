"""A node of 0.1.19 neither names the caller of a forwarded write, nor reads that name."""

import asyncio

import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, lead, started

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]

MACHINE = "import:slow_keys:SlowKeys"


@pytest.mark.parametrize("version", ["0.1.19"])
async def test_bulk_loads_keep_their_order_and_survive_a_transfer_in_both_directions(old_python, tmp_path):
    async def load(address):
        async with Client([address], discover=False, timeout=120) as client:
            return [each.revision for each in await asyncio.gather(*(client.kv_put("row", b"") for _ in range(120)))]

    old, new = Release(old_python, MACHINE), Release(TODAY, MACHINE)
    with started(tmp_path, old, new, new, storage=SEGMENTS) as cluster:
        await lead(cluster, "n1")
        for successor in ("n2", "n1"):
            for revisions in await asyncio.gather(*map(load, cluster.addresses)):
                assert revisions == sorted(revisions)
            loads = asyncio.gather(*map(load, cluster.addresses))
            await asyncio.sleep(1.5)
            await lead(cluster, successor)
            await loads
