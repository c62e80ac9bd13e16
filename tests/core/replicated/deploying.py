"""Steps of a deploy on simulated nodes."""

import asyncio
from contextlib import suppress

from raftkit_core.errors import Diverged, LevelMismatch
from raftkit_core.offline.deploy import check_deploy
from raftkit_core.replicated.machine import machine_type


async def snapshot(raft):
    with suppress(Diverged):
        await raft.read(lambda machine: None)
    await asyncio.sleep(0.1)
    index = raft.metrics().value.last_applied.index
    raft.trigger().snapshot()
    await raft.wait(10).metrics(lambda m: m.snapshot is not None and m.snapshot.index >= index, "a snapshot")


async def save(raft, path):
    await snapshot(raft)
    source = await raft._core.worker._snapshots.source()
    path.write_bytes(b"".join([chunk async for chunk in source.open(0)]))
    await source.close()
    return path


async def forecast(raft, app, folder):
    machine = machine_type(app)()
    return await check_deploy(await save(raft, folder / "saved"), machine, machine.declared_values())


async def starts(cluster, app, *names, crash=False):
    """Stop the nodes ``names`` together, and return whether they start and catch up with the class ``app``."""
    for name in names:
        if name in cluster.rafts:
            await (cluster.kill if crash else cluster.stop)(name)
    try:
        rafts = [await cluster.start(name, machine=app) for name in names]
    except LevelMismatch:
        return False

    def has_settled():
        applied = {each.metrics().value.last_applied for each in cluster.rafts.values()}
        return any(each.fatal for each in rafts) or len(applied) == 1

    await asyncio.sleep(0.3)
    await cluster.eventually(has_settled, "the start")
    if any(isinstance(each.fatal, LevelMismatch) for each in rafts):
        return False
    await cluster.leader()
    return True


async def roll(cluster, app):
    for name in sorted(cluster.disks):
        assert await starts(cluster, app, name)
    await recorded(cluster)


async def recorded(cluster):
    def is_recorded():
        return all(
            each._core.worker.system.stored_types == each.machine.stored_types for each in cluster.rafts.values()
        )

    await cluster.eventually(is_recorded, "the types")
    await asyncio.sleep(0.3)


async def starts_after_full_stop(cluster, app):
    await (await cluster.leader()).admin.prepare_edit()
    return await starts(cluster, app, *sorted(cluster.disks))
