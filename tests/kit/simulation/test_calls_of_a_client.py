"""Code that is written for a client runs on the fixtures, and fails over as a client does."""

import asyncio
import inspect

import pytest
from mailer import Mailer

from raftkit_core.errors import LeaseNotFound, LockLost, OutcomeUnknown, Unreachable
from raftkit_core.testing import Simulation
from raftkit_core.types.kv import Put
from raftkit_http import Client

FAULTS = pytest.mark.parametrize("fault", ["crash", "pause", "isolate"])


def test_the_calls_take_the_arguments_of_a_client():
    names = [name for name in dir(Client) if name.startswith(("kv_", "lease_"))]
    for name in [*names, "watch", "list_and_watch", "open_session", "write_many", "lock", "query"]:
        assert list(inspect.signature(getattr(Simulation, name)).parameters) == list(
            inspect.signature(getattr(Client, name)).parameters
        )


@FAULTS
@pytest.mark.slow
async def test_keys_leases_watches_and_locks_outlast_the_leader(raftkit_cluster, fault):
    client = raftkit_cluster
    lease = await client.lease_grant(10)
    _, changes = await client.list_and_watch("k/")
    await client.kv_transaction([Put("k/1", b""), Put("k/2", b"")])
    assert (await anext(changes)).key == "k/1"
    async with client.lock("a") as held:
        waiting = asyncio.create_task(client.lock("a").acquire())
        await asyncio.sleep(1)
        reading = asyncio.create_task(client.kv_get("k/1"))
        await asyncio.sleep(0.0001)
        getattr(client, fault)(client.leader_now())
        await client.kv_put("k/3", b"", lease=lease)
        assert (await reading).key == "k/1"
        assert (await client.lease_keep_alive(lease)).ttl_ms == 10_000
        await asyncio.sleep(20)
        assert not waiting.done()
    assert (await waiting).token > held.token
    events = [await anext(changes) for _ in range(3)]
    assert [(each.key, each.value) for each in events] == [("k/2", b""), ("k/3", b""), ("k/3", None)]
    with pytest.raises(LeaseNotFound):
        await client.lease_status(lease)


@FAULTS
@pytest.mark.raftkit_cluster(machine=Mailer)
@pytest.mark.slow
async def test_only_a_session_repeats_a_write_that_was_under_way(raftkit_cluster, fault):
    cluster = raftkit_cluster
    async with cluster.open_session() as session:
        leader = await cluster.leader()
        for other in set(cluster.ids) - {leader}:
            cluster.disk(other).hung = True
        plain, once = (asyncio.create_task(Mailer(each).send()) for each in (cluster, session))
        await asyncio.sleep(0.1)
        getattr(cluster, fault)(leader)
        for other in cluster.ids:
            cluster.disk(other).hung = False
        with pytest.raises(OutcomeUnknown):
            await plain
        assert await once in (1, 2)
        assert await Mailer(session).count() == 2


async def test_without_a_quorum_calls_end_and_the_lock_is_lost(raftkit_cluster):
    async def hold():
        async with raftkit_cluster.lock("a"):
            raftkit_cluster.crash("n1")
            raftkit_cluster.crash("n2")
            with pytest.raises(Unreachable) as raised:
                await raftkit_cluster.kv_put("k", b"", timeout=1)
            assert raised.value.outcome == "not_applied"
            await asyncio.sleep(15)

    with pytest.raises(LockLost):
        await hold()


@pytest.mark.parametrize("repetition", range(2))
def test_each_test_gets_an_empty_node(raftkit_node, repetition):
    assert raftkit_node.kv_get("k") is None
    assert raftkit_node.lock("a").acquire(blocking=False).token
    raftkit_node.kv_put("k", b"v", ttl=60)
