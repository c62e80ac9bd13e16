"""Leases and versions during an upgrade, with a process of the last release."""

from __future__ import annotations

from pathlib import Path

import pytest
from mixed_cluster import TODAY, Release, lead, start, started
from waiting import eventually

from raftkit_core.errors import LeaseNotFound, LevelTooLow
from raftkit_core.types.keys import ALL_KEYS, KeyRecord
from raftkit_core.types.kv import Put
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]


async def test_leases_wait_for_the_last_node_and_versions_count_from_then_on(
    python_0_1_13: str, tmp_path: Path
) -> None:
    with started(tmp_path, Release(TODAY), Release(TODAY, "sqlite-kv"), Release(python_0_1_13)) as cluster:
        await cluster.serving()
        async with Client([cluster.nodes["n2"].listen], discover=False, timeout=30) as client:
            for leader in ("n1", "n3"):
                await lead(cluster, leader)
                await client.kv_transaction([Put("old", b"0")])
                written = (await client.kv_put("old", b"1")).revision
                for write in (
                    client.kv_put("t", b"", ttl=60),
                    client.lease_grant(60),
                    client.kv_delete_range(ALL_KEYS),
                ):
                    with pytest.raises(LevelTooLow, match=r"needs level 3 of kv/1.*[(]n3 knows 2"):
                        await write
                with pytest.raises(LeaseNotFound):
                    await client.lease_keep_alive(written)
                assert (await client.kv_range("old")).records == (KeyRecord("old", b"1", written, written, 1),)
                await cluster.agreed()  # the digests equal that of the older node

            await cluster.nodes["n3"].stop()
            start(cluster, "n3", Release(TODAY))

            async def is_written() -> bool:
                try:
                    return bool(await client.kv_put("t", b"", ttl=1))
                except LevelTooLow:
                    return False

            async def is_expired() -> bool:
                return await client.kv_get("t") is None

            await eventually(is_written)
            again = (await client.kv_put("old", b"2")).revision
            await eventually(is_expired)
            assert (await client.kv_range("old")).records == (KeyRecord("old", b"2", again, written, 2),)
            await cluster.agreed()
