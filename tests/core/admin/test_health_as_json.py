"""A program can serve the result of ``admin.health``."""

import msgspec
import pytest

from raftkit_core.testing.cluster import memory_cluster


@pytest.mark.virtual_time
async def test_the_verdict_is_encoded_without_the_status_of_the_members():
    async with memory_cluster(1) as cluster:
        health = await (await cluster.leader()).admin.health()
    assert health.cluster.leader == "n1"
    served = msgspec.json.decode(msgspec.json.encode(health))
    assert served == {"is_ok": True, "state": "healthy", "message": health.message, "warnings": health.warnings}
