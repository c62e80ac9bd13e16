"""A cluster of 0.1.14 is upgraded node by node while its leases, locks, timers and jobs are in use."""

import asyncio
import json
from contextlib import suppress
from itertools import count

import pytest
from mail_order import Card, Line, Order, Shop
from mixed_cluster import TODAY, Release, lead, start, started
from waiting import eventually

from raftkit_core import AutopilotPolicy
from raftkit_core.errors import RaftError
from raftkit_http import Client

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]


async def upgrade(cluster, machines, check):
    """Upgrade the nodes to ``machines``, and wait for the newest levels. Run ``check`` under leaders of both releases,
    after the levels have risen, and after a kill."""

    async def is_newest():
        statuses = (await cluster.statuses()).values()
        return len(statuses) == 3 and all(of.level == of.newest for each in statuses for of in each.levels.values())

    async def check_under(leader):
        await lead(cluster, leader)
        await check()
        assert not (await cluster.agreed()).diverged

    for node, machine in zip(cluster.nodes.values(), machines, strict=True):
        await check_under("n3")
        await node.stop()
        start(cluster, node.id, Release(TODAY, machine))
        await check_under(node.id)
    await eventually(is_newest)
    await check_under("n2")
    cluster.kill("n2")
    cluster.start("n2")
    await check_under("n2")


async def test_leases_locks_sessions_and_the_policy_outlast_the_upgrade(python_0_1_14, tmp_path):
    policy, attached = AutopilotPolicy(admit=("n*",)), {}

    async def keep_alive(lease):
        while True:
            with suppress(RaftError):
                await client.lease_keep_alive(lease)
            await asyncio.sleep(0.3)

    async def check():
        """Each leader grants a lease, and still has all earlier ones with their keys."""
        lease = await session.lease_grant(600)
        await session.kv_put(key := f"leased/{len(attached)}", b"", lease=lease, if_revision=0)
        attached[key] = lease.id
        for key, lease_id in attached.items():
            assert (await client.lease_status(lease_id, keys=True)).keys == (key,)
        assert (await client.autopilot_status()).policy == policy

    old = [Release(python_0_1_14, machine) for machine in ("kv", "sqlite-kv:kv.db", "kv")]
    new = [f"import:hasty:{name}" for name in ("KvStateMachine", "DurableKv", "KvStateMachine")]
    with started(tmp_path, *old) as cluster:
        await cluster.serving()
        async with Client(cluster.addresses, timeout=30) as client, client.open_session() as session:
            await client.set_autopilot(policy)
            brief = await client.lease_grant(5)
            await client.kv_put("brief", b"", lease=brief)
            attached["brief"], keeping = brief.id, asyncio.ensure_future(keep_alive(brief))
            try:
                async with client.lock("report") as held:
                    await upgrade(cluster, new, check)
            finally:
                keeping.cancel()
                await asyncio.wait([keeping])

            async def has_expired():
                return await client.kv_get("brief") is None

            async with client.lock("report") as later:
                assert later.token > held.token
                await eventually(has_expired)


async def test_models_timers_and_jobs_outlast_the_upgrade(python_0_1_14, tmp_path):
    numbers = count(1)

    async def check():
        """Each leader stores a model, fires a timer, and hands out the job that the leader before it has queued."""
        number = next(numbers)
        order = Order(email=f"{number}@Example.org", payment=Card(cents=number), lines=[Line(item="nut")])
        await shop.place(str(number), order)
        await shop.add_line(str(number), "bolt", 2)
        await shop.hurry(str(number))
        await watched.reminders().until(lambda fired: fired == number, timeout=60)
        await shop.jobs.put(order, delay=0.05)
        job = await watched.jobs.take(timeout=60)
        assert job.item.email == f"{number - 1}@example.org"
        assert await shop.jobs.ack(job.receipt)
        orders = json.loads(await watched.everything())["orders"]
        assert [(name, fields["pieces"]) for name, (_, fields, _), _ in orders] == [
            (str(each + 1), "3") for each in range(number)
        ]

    with started(tmp_path, *[Release(python_0_1_14, "import:mail_order:Shop")] * 3) as cluster:
        await eventually(cluster.leader)
        async with Client(cluster.addresses, timeout=60) as client, client.open_session() as session:
            shop, watched = Shop(session, timeout=60), Shop(client, timeout=60)
            await shop.jobs.put(Order(email="0@example.org"))
            await upgrade(cluster, ["import:hasty:Shop"] * 3, check)
