"""Scenes in which an operator follows the manual: founding, member changes, restore and recovery."""

import asyncio
import tempfile
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from raftkit_core.admin.backups import Backup
from raftkit_core.offline import recover as recovery
from raftkit_core.offline.machine import standing_of
from raftkit_core.offline.seed import inspect, seed_cluster
from raftkit_core.offline.store import open_store
from raftkit_http import Client
from suites.client_simulation.cluster import spawn
from suites.client_simulation.history import Founding
from suites.client_simulation.scenes import names, others, victim
from suites.client_simulation.world import RECOVERY_SECONDS, User


async def insist(world, what, attempt):
    """Repeat the operator's call ``attempt()`` until it succeeds, and return its record."""
    deadline = world.now() + RECOVERY_SECONDS
    while not (call := await world.operator.call(what, attempt())).ok:
        assert world.now() < deadline, f"the operator gives up: {call}"
        await asyncio.sleep(0.5)
    return call


async def found(world):
    """Start the members, whose disks are empty, as a new cluster."""
    members = world.cluster.members
    world.history.clusters.append(Founding(world.now()))
    for host in members:
        await host.start()
    await world.sleep(0, 3)
    await members[0].raft.initialize({host.name: host.node for host in members})


async def rebuild(world):
    async with world.fault("rebuild"):
        await _end_cluster(world)
        await found(world)


async def restore(world):
    saving = await insist(world, "save_snapshot", lambda: _download(world))
    await world.sleep(0, 5)
    async with world.fault("restore"):
        await _end_cluster(world)
        first = victim(world)
        with _file_with(saving.result) as path:
            await seed_cluster(
                path,
                inspect(path),
                *first.store(),
                node=first.node,
                machine=first.machine.name,
                single_term_leader=False,
                new_store_id=world.random.randbytes(16).hex(),
                random_hex=world.random.randbytes(16).hex(),
            )
        await _grow_from(world, first, kept_until=saving.called)


async def recover(world):
    """All nodes but one are lost for good, after they have acknowledged writes that this one lacks."""
    kept_until = world.now()
    await world.eventually(world.cluster.is_healthy, "catching up")
    async with world.fault("recover"):
        survivor = victim(world)
        world.network.partition([survivor.name], names(others(world, survivor)))
        await world.sleep(0, 6)
        await _end_cluster(world, survivor)
        log, snapshots, context = survivor.store()
        async with open_store(log, snapshots, context) as store:
            candidate = await recovery.look(store, await standing_of(store, survivor.machine, context))
            plan = recovery.plan_recovery([candidate], random_hex=world.random.randbytes(16).hex())
            await recovery.apply_recovery(store, plan)
        await _grow_from(world, survivor, kept_until=kept_until)


async def replace_member(world, old=None):
    """Add the spare host, at first while it is down, and remove a member."""
    cluster, operator = world.cluster, world.operator
    async with world.fault("replace_member"):
        new = next(host for host in cluster.hosts if host not in cluster.members)
        adding = await operator.call("add", operator.client.add_learner(new.name, new.node), node=new.name)
        status = await insist(world, "status", operator.client.status)
        adding.members_afterwards = [member.id for member in status.result.members]
        await new.start()
        await world.sleep(0, 3)
        await insist(world, "add", lambda: operator.client.add_learner(new.name, new.node))
        old = old or victim(world)
        cluster.members = [*others(world, old), new]
        await insist(world, "change", lambda: operator.client.change_membership(names(cluster.members)))
        await world.sleep(0, 5)
        await old.stop()
        old.wipe()


async def take_over_address(world):
    """A second cluster takes over a removed member's address, which a client has learnt and still remembers.

    The client may follow a cluster with the same name while no given node answers. So either the name differs, or the
    given node stays within reach.
    """
    old = victim(world)
    given = world.random.choice(others(world, old))
    is_cut_off = world.random.random() < 0.5
    visitor = User(world, "visitor")
    ready, go = asyncio.Event(), asyncio.Event()

    async def cluster_of_a_write(client):
        async with client.open_session() as session:
            return session.ref.cluster_id

    async def visit():
        async with Client([given.url], timeout=3) as client:
            while old.url not in client.learned():
                await visitor.call("settle", client.status())
            async with client.lock("visit"):  # it finds the leader
                await asyncio.sleep(1)
            ready.set()
            await go.wait()
            for _ in range(3):
                await visitor.call("visit", cluster_of_a_write(client), wanted=given.raft.cluster_id)
                await visitor.call("visit", _cluster_of_a_read(client), wanted=given.raft.cluster_id)

    visiting = spawn(visitor.name, visit())
    try:
        await world.eventually(ready.is_set, "the visitor's first lock")
        await replace_member(world, old)
        async with world.fault("take_over_address"):
            # For the others it is a given address, which they would trust.
            world.network.partition([old.name], [*names(world.users), "operator", "balancer"])
            if is_cut_off:
                world.network.partition([visitor.name], names(world.cluster.members))
            await old.start(replace(world.cluster.config, cluster="other") if is_cut_off else None)
            world.cluster.strangers.add(old)
            await old.raft.initialize({old.name: old.node})
            go.set()
            await visiting
            world.cluster.strangers.clear()
            await old.stop()
            old.wipe()
    finally:
        visiting.cancel()


async def _cluster_of_a_read(client):
    return (await client.status()).cluster_id


async def replace_data(world, host=None):
    """A node starts without its data, and rejoins."""
    client = world.operator.client
    async with world.fault("replace_data"):
        host = host or victim(world)
        host.crash()
        host.wipe()
        await host.start()
        await world.sleep(0, 5)
        await insist(world, "change", lambda: client.change_membership(names(others(world, host))))
        await insist(world, "add", lambda: client.add_learner(host.name, host.node))
        await insist(world, "change", lambda: client.change_membership(names(world.cluster.members)))


async def _download(world):
    """Do what ``raftkit snapshot save`` does."""
    backup = Backup(
        client=world.operator.client,
        endpoints=[host.url for host in world.cluster.hosts],
        node=None,
        is_stale=False,
        displaces=False,
        wait_s=RECOVERY_SECONDS,
        timeout_s=RECOVERY_SECONDS,
        warn=lambda text: None,
    )

    async def store(source):
        chunks = []
        await backup.download(source, chunks.append)
        return b"".join(chunks)

    return await backup.take(store)


@contextmanager
def _file_with(data):
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "state.snapshot")
        path.write_bytes(data)
        yield path


async def _end_cluster(world, survivor=None):
    """End all nodes and wipe their disks, except that of ``survivor``. Afterwards no response is under way."""
    for host in world.cluster.running:
        host.crash() if world.random.random() < 0.5 else await host.stop()
        if host is not survivor:
            host.wipe()
    world.network.cuts.clear()
    await world.sleep(1, 8)


async def _grow_from(world, first, kept_until):
    """Start ``first``, the only voter of a new cluster, and add the other members."""
    client = world.operator.client
    world.history.clusters.append(Founding(world.now(), kept_until))
    await first.start()
    for host in others(world, first):
        await world.sleep(0, 2)
        await host.start()
        await insist(world, "add", lambda host=host: client.add_learner(host.name, host.node))
    await insist(world, "change", lambda: client.change_membership(names(world.cluster.members)))
