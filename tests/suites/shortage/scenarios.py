"""What the cluster does while one of its nodes, the victim, is short of something."""

import asyncio
import shutil
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from applications import Deterministic, Indexed, Keys, Notes
from blocking_redis import PLACE
from world import CONFIG, VOTERS

from raftkit_core import Node
from raftkit_core.clock import SystemClock
from raftkit_core.errors import IdentityError
from raftkit_core.offline import seed
from raftkit_core.offline.verify import verify_store
from raftkit_core.storage.file_snapshots import FileSnapshotStorage
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.types.adapter import AdapterContext
from raftkit_sqlite import SqliteLogStorage

SEGMENTS = "segments:log"
SQLITE = "sqlite:raft.db"
REDIS = f"redis:{PLACE}"


async def writes(world):
    """Writes come in each way, and in a batch. A lock is held, something expires, and the victim answers a read."""
    app = world.app
    world.shortage.is_armed = True
    await world.write("retried")
    await world.write("embedded", world.on(world.victim, lambda raft: app.add(raft, "embedded")))
    await world.write("plain", world.plain_http(*app.request("plain")))
    await world.attempt(asyncio.gather(*(app.add(world.client, f"expires {each}", ttl=1) for each in range(3))))
    await world.attempt(_hold_lock(world))
    _, found = await world.attempt(world.on(world.victim, lambda raft: app.read(raft, "linearizable")))
    if found is not None:
        world.check_names(found[0])
    await world.sleep(2.2)


async def _hold_lock(world):
    async with world.client.lock("job", wait=30):
        await asyncio.sleep(0.1)


async def _fill(world):
    """Leave data in the snapshot of the victim, and in the log after it."""
    await world.write("in the snapshot")
    await world.app.add(world.client, "expires", ttl=1)
    await world.catch_up()
    await world.snapshot(world.victim)
    await world.write("in the log")
    await world.catch_up()


async def _insist(world, call):
    async def succeeds():
        return (await world.attempt(call()))[0] == "applied"

    await world.until(succeeds, "an operator's call")


async def new_member(world):
    """n1 builds a snapshot and sends it to n4, which then takes the vote of n3."""
    client = world.client
    await world.write("in the snapshot")
    await world.start("n4")
    world.shortage.is_armed = True
    await world.snapshot("n1")
    await _insist(world, lambda: client.add_learner("n4", Node(world.url("n4"))))
    await _insist(world, lambda: client.change_membership(["n1", "n2", "n4"], retain=True))
    await world.write("after the change")
    await world.catch_up()
    assert world.metrics("n4").membership.membership.configs == (("n1", "n2", "n4"),)
    assert world.metrics("n4").snapshot or world.stops


async def long_read(world):
    """Redis keeps old values for the reader, whose end is a change of its own."""

    async def read_beside_a_write(raft):
        view = raft.machine.snapshot()
        await world.app.add(raft, "beside the read")
        world.shortage.is_armed = True
        await view.aclose()

    await world.attempt(world.on(world.victim, read_beside_a_write))
    world.shortage.is_armed = False
    await world.write("after the read")


async def elections(world):
    """The victim gives its leadership away, and gets it back."""
    await world.write("before")
    world.shortage.is_armed = True
    for target in ("n2", "n1"):
        await world.attempt(world.client.transfer_leader(target))
        await world.write(f"under {target}")


async def restart(world):
    """The victim starts, and runs until it has checked its files."""
    await _fill(world)
    last = world.metrics(world.victim).last_log_index
    await world.stop(world.victim)
    world.shortage.is_armed = True
    await world.start(world.victim)
    assert world.metrics(world.victim).last_log_index >= last
    await world.sleep(16)


async def _download(world):
    return b"".join([chunk async for chunk in world.client.read_snapshot(world.url(world.victim))])


async def backup(world):
    await _fill(world)
    whole = await _download(world)
    world.shortage.is_armed = True
    assert (await world.attempt(_download(world)))[1] in (None, whole)


async def offline_restore(world):
    """As ``raftkit snapshot restore``, which is repeated if it fails. The new store is verified, and starts."""
    await _fill(world)
    path = world.folder / "backup"
    path.write_bytes(await _download(world))
    world.outcomes["in the log"] = "not_applied"
    await world.client.__aexit__(None, None, None)
    for node_id in VOTERS:
        await world.stop(node_id)
    folder = world.folder / world.victim
    shutil.rmtree(folder)
    folder.mkdir()

    def adapters():
        return (
            SqliteLogStorage("raft.db") if world.scenario.storage == SQLITE else SegmentLogStorage("log"),
            FileSnapshotStorage(folder / "snapshots"),
            AdapterContext(node_id=world.victim, clock=SystemClock(), data_dir=folder, cluster=CONFIG.cluster),
        )

    async def restore(_):
        saved = seed.inspect(path)
        await seed.seed_cluster(
            path,
            saved,
            *adapters(),
            node=Node(world.url(world.victim)),
            machine=saved.header.machine,
            single_term_leader=CONFIG.single_term_leader,
            new_store_id="1" * 32,
            random_hex="2" * 32,
        )

    world.shortage.is_armed = True
    with suppress(IdentityError):  # the first attempt has failed after its last write, so the store must be whole
        await world.repeat_once(world.victim, restore, is_command=True)
    report = await world.repeat_once(world.victim, lambda _: verify_store(*adapters()), is_command=True)
    assert report.findings == []
    await world.start(world.victim)
    await world.connect([world.victim])


class Scenario(NamedTuple):
    steps: Callable
    victim: str
    app: object
    storage: str = SEGMENTS

    @property
    def uses_snapshots(self):
        return self.steps not in (writes, elections)


DURABLE = Keys("sqlite-kv:kv.db")
IN_REDIS = Keys(f"redis-kv:{PLACE}")
SCENARIOS = {
    "class-follower": Scenario(writes, "n2", Notes(Indexed)),
    "deterministic-follower": Scenario(writes, "n2", Notes(Deterministic)),
    "keys-follower": Scenario(writes, "n2", Keys()),
    "class-leader": Scenario(writes, "n1", Notes(Indexed)),
    "sqlite-leader": Scenario(writes, "n1", DURABLE, SQLITE),
    "elections": Scenario(elections, "n1", Notes(Indexed)),
    "class-sender": Scenario(new_member, "n1", Notes(Indexed)),
    "sqlite-sender": Scenario(new_member, "n1", DURABLE, SQLITE),
    "class-receiver": Scenario(new_member, "n4", Notes(Indexed)),
    "sqlite-receiver": Scenario(new_member, "n4", DURABLE, SQLITE),
    "class-restart": Scenario(restart, "n2", Notes(Indexed)),
    "sqlite-restart": Scenario(restart, "n2", DURABLE, SQLITE),
    "redis-reader": Scenario(long_read, "n2", IN_REDIS, REDIS),
    "redis-leader": Scenario(writes, "n1", IN_REDIS, REDIS),
    "redis-receiver": Scenario(new_member, "n4", IN_REDIS, REDIS),
    "redis-restart": Scenario(restart, "n2", IN_REDIS, REDIS),
    "backup": Scenario(backup, "n1", Keys()),
    "keys-restore": Scenario(offline_restore, "n1", Keys()),
    "sqlite-restore": Scenario(offline_restore, "n1", DURABLE, SQLITE),
}
