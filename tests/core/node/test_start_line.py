"""With ``autopilot=True``, crashes and lost disks during a first start give one cluster at most, and never an empty one
beside data that a listed node still has. ``--seeds FIRST:COUNT`` runs other seeds."""

import asyncio
import logging
from contextlib import AsyncExitStack, suppress
from random import Random

import pytest
from seeding import seeds

from raftkit_core import AutopilotPolicy, Node, open_raft
from raftkit_core.errors import ConfigError, RaftError, StorageError
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing.virtual_time import VirtualClock

pytestmark = pytest.mark.virtual_time

HUB = "memory:line"
ALL = ("n1", "n2", "n3")


class Machines(AsyncExitStack):
    """Checks the oracle at every write to a disk, which is where a machine can be made to crash."""

    def __init__(self, random=None):
        super().__init__()
        self.disks, self.rafts, self.violations = {}, {}, []
        self.writes_left = None
        self.random = random or Random(0)
        self.push_async_callback(self.stop_all)

    async def start(self, name, listed=ALL, autopilot=True):
        disk, machines = self.disks.setdefault(name, MemoryDisk(name)), self

        class Log(MemoryLogStorage):
            async def save_identity(self, identity):
                await asyncio.sleep(machines.random.uniform(0, 0.02))
                machines.before_write(name)
                await super().save_identity(identity)

            def write(self, batch, *done):
                machines.before_write(name)
                super().write(batch, *done)
                machines.check()

        parts = {"storage": Log(disk), "snapshots": MemorySnapshotStorage(disk), "clock": VirtualClock()}
        members = {each: Node(f"{HUB}/{each}") for each in listed}
        self.rafts[name] = await open_raft(name, network=HUB, initial_cluster=members, autopilot=autopilot, **parts)
        return self.rafts[name]

    def before_write(self, name):
        if self.writes_left is not None:
            self.writes_left -= 1
            if self.writes_left < 0:
                self.writes_left = None
                raise StorageError(f"{name} has crashed", subject="log", verb="write")

    def check(self):
        ids = {disk.identity.cluster_id for disk in self.disks.values() if disk.last_log_id is not None}
        if len(ids) > 1:
            self.violations.append(ids)

    async def stop(self, name, *, wipe=False):
        if raft := self.rafts.pop(name, None):
            with suppress(RaftError):
                await raft.shutdown()
        if wipe:
            self.disks.pop(name, None)

    async def stop_all(self):
        for name in list(self.rafts):
            await self.stop(name)

    async def voters(self):
        return [[each.id for each in (await raft.status()).members if each.voter] for raft in self.rafts.values()]


@pytest.mark.parametrize("seed", seeds(12))
@pytest.mark.slow
async def test_a_first_start_under_crashes_and_a_lost_disk_makes_one_cluster_at_most(seed):
    random = Random(seed)
    async with Machines(random) as machines:
        machines.writes_left = seed % 24  # a first start has fewer writes, so each of them is met
        for name in random.sample(ALL, 3):
            with suppress(RaftError):
                await machines.start(name)
            await asyncio.sleep(random.choice([0, 0.5]))
        await asyncio.sleep(random.choice([random.uniform(0.5, 1.3), 5]))
        machines.writes_left, wiped = None, random.choice([None, *ALL])
        had_data = await has_written(machines)
        for name in random.sample(ALL, 3):
            await machines.stop(name, wipe=name == wiped)
        for name in random.sample(ALL, 3):
            await machines.start(name)
            await asyncio.sleep(random.choice([0, 6]))
        await asyncio.sleep(40)
        assert not machines.violations
        if had_data:
            with suppress(RaftError):  # if only one disk has the write, the others rightly wait
                assert await machines.rafts[random.choice(ALL)].kv_get("written") is not None
        if wiped is None:
            assert await machines.voters() == [list(ALL)] * 3


async def has_written(machines):
    for raft in machines.rafts.values():
        with suppress(RaftError):
            return bool(await raft.kv_put("written", b"", timeout=0.2))
    return False


@pytest.mark.slow
async def test_one_line_grows_from_one_machine_to_three_and_takes_back_the_first_after_a_lost_disk():
    async with Machines() as machines:
        await (await machines.start("n1", ["n1"])).kv_put("a", b"1", timeout=30)
        await machines.stop("n1")
        for name in ALL:
            await machines.start(name)
        await asyncio.sleep(30)
        assert await machines.voters() == [list(ALL)] * 3
        await machines.stop("n1", wipe=True)
        raft = await machines.start("n1")
        await asyncio.sleep(40)
        assert await machines.voters() == [list(ALL)] * 3
        assert (await raft.kv_get("a")).value == b"1"
        await machines.stop("n1")
        with pytest.raises(ConfigError, match="lists only n1"):
            await machines.start("n1", ["n1"])


@pytest.mark.slow
async def test_the_settings_give_only_the_first_policy(caplog):
    async with Machines() as machines:
        for policy in AutopilotPolicy(replace_after_ms=50_000), AutopilotPolicy(replace_after_ms=70_000):
            await machines.stop_all()
            for name in ALL:
                raft = await machines.start(name, autopilot=policy)
            await asyncio.sleep(20)
            assert (await raft.admin.autopilot_status()).policy.replace_after_ms == 50_000
        assert "only the first one" in caplog.text


@pytest.mark.slow
async def test_founders_with_overlapping_lists_do_not_both_bootstrap():
    async with Machines() as machines:
        for name, listed in ("n1", ["n1", "n3"]), ("n2", ["n2", "n3"]), ("n3", ALL):
            await machines.start(name, listed, autopilot=False)
        await asyncio.sleep(20)
        assert any(disk.last_log_id for disk in machines.disks.values())
        assert not machines.violations


async def test_a_node_judges_its_cluster_and_saves_a_backup_once(tmp_path, caplog):
    caplog.set_level(logging.INFO, "raftkit.audit")
    async with Machines() as machines:
        for name in ALL:
            raft = await machines.start(name)
        written = await raft.kv_put("a", b"1", timeout=30)
        await asyncio.sleep(5)
        assert await raft.admin.health()
        assert await raft.admin.health(can_stop="n1")
        assert (await raft.admin.backup(tmp_path / "state")).last_log_id.index >= written.revision
        assert "the program of n3: saved a backup" in caplog.text
        with pytest.raises(StorageError, match="exists already"):
            await raft.admin.backup(tmp_path / "state")
        await machines.stop("n2")
        await asyncio.sleep(5)
        assert not await raft.admin.health(can_stop="n1")
