"""What raftkit has added to its recipes and timers waits for the last node of 0.1.14."""

import pytest
from mail_order import Order, Shop
from mixed_cluster import TODAY, Release, lead, start, started
from waiting import eventually

from raftkit_core.errors import BadCommand, LevelTooLow
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]
SHOP = "import:mail_order:Shop"


async def test_a_job_is_cancelled_and_an_edit_prepared_only_once_all_nodes_are_upgraded(python_0_1_14, tmp_path):
    with started(tmp_path, *[Release(python_0_1_14, SHOP)] * 3) as cluster:
        await eventually(cluster.leader)

        async def upgrade(node):
            await cluster.nodes[node].stop()
            start(cluster, node, Release(TODAY, SHOP))
            await lead(cluster, node)

        await upgrade("n1")
        async with Client(cluster.addresses[:1], timeout=3) as client:
            jobs = Shop(client).jobs
            job_id = await Shop(client, timeout=30).jobs.put(Order(email="ann@example.org"))
            with pytest.raises(LevelTooLow, match="n2 runs an older raftkit"):
                await client.admin.prepare_edit()
            with pytest.raises((LevelTooLow, BadCommand), match=r"jobs\.cancel"):  # the client also asks older nodes
                await jobs.cancel(job_id)
            await jobs.put(Order(email="bob@example.org"))
            assert not (await cluster.agreed()).diverged

            await upgrade("n2")
            await upgrade("n3")
            assert await Shop(client, timeout=30).jobs.cancel(job_id)
            assert (await jobs.take()).item.email == "bob@example.org"
            assert not (await cluster.agreed()).diverged
            assert (await client.admin.prepare_edit()).nodes == ["n1", "n2", "n3"]


async def test_0_1_14_starts_again_on_the_snapshot_that_the_only_member_has_built_at_its_stop(python_0_1_14, tmp_path):
    with started(tmp_path, Release(python_0_1_14, SHOP)) as cluster:
        await eventually(cluster.leader)
        async with Client(cluster.addresses, timeout=30) as client:
            await Shop(client).place("ann", Order(email="ann@example.org"))
            await Shop(client).jobs.put(Order(email="bob@example.org"), delay=3600)
            before = await Shop(client).everything()
        for python in (TODAY, python_0_1_14):
            await cluster.nodes["n1"].stop()
            start(cluster, "n1", Release(python, SHOP))
            await eventually(cluster.leader)
            async with Client(cluster.addresses, timeout=30) as client:
                assert await Shop(client).everything() == before
                assert ((await client.status()).snapshot is None) == (python == TODAY)
