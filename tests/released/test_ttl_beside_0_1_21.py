"""An older node cannot describe the present lease of a key, so ``kv_ttl`` reads the key again."""

import pytest
from mixed_cluster import TODAY, Release, lead, started

from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]


async def test_the_time_of_a_renewed_key_is_read_through_older_nodes(python_0_1_21, tmp_path):
    with started(tmp_path, Release(TODAY), Release(TODAY), Release(python_0_1_21)) as cluster:
        await cluster.serving()
        for leader, asked in ("n3", "n1"), ("n1", "n3"):
            await lead(cluster, leader)
            async with Client([cluster.nodes[asked].listen], discover=False, timeout=30) as client:
                await client.kv_put("key", b"", ttl=600)
                outdated = await client.kv_range("key")
                await client.kv_expire("key", 900)

                async def kv_range(*args, client=client, found=outdated, **kwargs):
                    del client.kv_range
                    return found

                client.kv_range = kv_range
                assert await client.kv_ttl("key") == pytest.approx(900, abs=70)
