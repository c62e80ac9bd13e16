"""A cluster of the newest release and of today passes a deploy with a migration, and can go back afterwards."""

import pytest
from euros_and_cents import Cents, Euros
from mixed_cluster import SEGMENTS, TODAY, Release, lead, ready, start, started
from old_version import NEWEST
from waiting import eventually

from raftkit_core.errors import Overloaded
from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]

EUROS = "import:euros_and_cents:Euros"
CENTS = "import:euros_and_cents:Cents"


@pytest.mark.parametrize("version", [NEWEST])
async def test_no_price_is_migrated_twice_under_a_leader_of_the_newest_release(version, old_python, tmp_path):
    async def install(node_id, release):
        await cluster.nodes[node_id].stop()
        start(cluster, node_id, release)
        await ready(cluster)

    with started(tmp_path, *[Release(old_python, EUROS)] * 3, storage=SEGMENTS) as cluster:
        await eventually(cluster.leader)
        await lead(cluster, "n3")
        async with Client(cluster.addresses, timeout=60, retry_writes=True) as earlier:
            await Euros(earlier).set_price("bolt", 2)
            await install("n1", Release(TODAY, CENTS))
            await Euros(earlier).set_price("nut", 3)
        async with Client(cluster.addresses[:1], timeout=60, retry_writes=True) as client:
            with pytest.raises(Overloaded, match="is pending until all nodes have this release"):
                await Cents(client, timeout=2).set_price("refused", 300)
            await install("n2", Release(old_python, CENTS))
            await install("n3", Release(TODAY, CENTS))
            await Cents(client).set_price("screw", 400)
            for leader in cluster.nodes:
                await lead(cluster, leader)
                await Cents(client).set_price(leader, 100)
            for node_id in "n1", "n3":
                await install(node_id, Release(old_python, CENTS))
            prices = await Cents(client).all_prices()
        assert prices == {"bolt": 200, "nut": 300, "screw": 400, "n1": 100, "n2": 100, "n3": 100}
        assert not (await cluster.agreed()).diverged
