"""The fixtures behave as a client does, where the nodes behind them would not."""

import asyncio
from contextlib import closing

import pytest
from mailer import Mailer

from raftkit_core.errors import RaftError, Stopped
from raftkit_core.testing import Simulation


def test_only_a_shutdown_stops_the_node(raftkit_node):
    for count, block in enumerate([raftkit_node, closing(raftkit_node), raftkit_node], 1):
        with block as client:
            assert client.kv_increment("visits") == count
    raftkit_node.shutdown()
    with pytest.raises(Stopped):
        raftkit_node.kv_get("visits")


async def test_a_with_block_does_not_stop_the_cluster(raftkit_cluster):
    for count in 1, 2:
        async with raftkit_cluster as client:
            assert await client.kv_increment("visits") == count


@pytest.mark.slow
@pytest.mark.parametrize("raftkit_cluster", range(3), indirect=True)
@pytest.mark.thorough
async def test_keys_expire_on_time(raftkit_cluster):
    await raftkit_cluster.kv_put("login", b"ann", ttl=60)
    await asyncio.sleep(59.8)
    assert await raftkit_cluster.kv_get("login")
    await asyncio.sleep(0.7)
    assert not await raftkit_cluster.kv_get("login")


async def test_clocks_begin_to_drift_with_faults_and_do_not_jump(raftkit_cluster):
    await raftkit_cluster.run_for(2)
    clock = raftkit_cluster.clock_of("n1")
    ahead = clock.monotonic() - raftkit_cluster.now
    assert clock.rate == 1
    await raftkit_cluster.disturb(0)
    assert clock.rate == Simulation().clock_of("n1").rate != 1
    assert clock.monotonic() - raftkit_cluster.now == pytest.approx(ahead, abs=0.001)


@pytest.mark.slow
@pytest.mark.raftkit_cluster(machine=Mailer)
async def test_only_a_stale_read_works_without_a_quorum(raftkit_cluster):
    await Mailer(raftkit_cluster).send()
    await raftkit_cluster.settle()
    raftkit_cluster.crash("n1")
    raftkit_cluster.pause("n2")
    with pytest.raises(RaftError):
        await Mailer(raftkit_cluster).count()
    stale = Mailer(raftkit_cluster, consistency="stale")
    assert await stale.count() == await stale.count().until() == 1
