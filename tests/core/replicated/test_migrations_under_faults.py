"""The model: whatever happens during a deploy, each migration takes effect once and in order, and no query sees a state
in between. A value that a program writes meanwhile gets exactly the migrations that its release lacks.
``--seeds FIRST:COUNT`` runs other seeds."""

import asyncio
from contextlib import suppress
from itertools import count
from random import Random

import pytest
from seeding import seeds

from raftkit_core import Config, Replicated, command, migration, query
from raftkit_core.errors import LevelMismatch, RaftError
from raftkit_core.replicated.running import migration_pages
from raftkit_core.testing import Simulation
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

KEYS = 60
CONFIG = Config(heartbeat_interval_ms=100, election_timeout_min_ms=1000, election_timeout_max_ms=2000)


class One(Replicated, name="marks/1"):
    marks: dict[int, str]

    @command
    def fill(self) -> None:
        self.marks.update(dict.fromkeys(range(KEYS), ""))

    @command
    def put(self, key: int, marks: str) -> None:
        self.marks[key] = marks

    @query
    def seen(self) -> set[str]:
        return set(self.marks.values())

    @query
    def keys(self) -> set[int]:
        return set(self.marks)


class Two(One):
    @migration(1, each="marks")
    def first(self, key: int) -> None:
        self.marks[key] += "1"


class Three(Two):
    @migration(2, each="marks")
    def second(self, key: int) -> None:
        self.marks[key] += "2"


MARKS = {One: "", Two: "1", Three: "12"}


class Deploys:
    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.random = Random(seed)
        self.wrong = []
        self.releases = dict.fromkeys(cluster.ids, One)
        self.keys = count(KEYS)
        self.written = {}

    async def run_program(self, node):
        """The program around ``node`` has its release, and writes and reads in the form of that."""
        while True:
            with suppress(RaftError, KeyError, TimeoutError):
                release = self.releases[node]
                app = release(self.cluster.raft(node), timeout=self.random.choice([0.5, 5]))
                await asyncio.wait_for(app.put(key := next(self.keys), MARKS[release]), 9)
                self.written[key] = release
                if (seen := await asyncio.wait_for(app.seen(), 9)) != {MARKS[release]}:
                    self.wrong.append((node, release, seen))
            await asyncio.sleep(self.random.uniform(0, 1.5))

    async def read(self, node):
        while True:
            with suppress(RaftError, KeyError, TimeoutError):
                app = One(self.cluster.raft(node), consistency=self.random.choice(["stale", None]))
                seen = await asyncio.wait_for(app.seen(), 9)
                if len(seen) > 1 or not seen <= set(MARKS.values()):
                    self.wrong.append((node, seen))
            await asyncio.sleep(0.05)

    async def deploy(self, release, nodes):
        for node in nodes:
            await self.cluster.run_for(self.random.uniform(0, 2))
            if node in self.cluster.running:
                self.cluster.crash(node)
            self.releases[node] = release
            await self.cluster.restart(node, machine=release)

    async def in_the_middle(self):
        """Return the leader once a migration has begun; None if there is none left."""
        for _ in range(4000):
            with suppress(RaftError):
                leader = await self.cluster.leader()
                if not (status := (await self.cluster.raft(leader).status()).migration):
                    return None
                if "at position" in status:
                    return leader
            await asyncio.sleep(0.002)
        return None

    async def strike(self, leader):
        if self.random.random() < 0.5:
            self.cluster.crash(leader)
            await self.cluster.restart(leader)
        else:
            self.cluster.isolate(leader)
            await self.cluster.run_for(3)
            self.cluster.heal()


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.thorough(unless="^2$")
async def test_each_migration_takes_effect_once_and_in_order(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(migration_pages, "PAGE_KEYS", 2)
    async with Simulation(seed, 3, machine=One, config=CONFIG) as cluster:
        deploys, backups = Deploys(cluster, seed), [tmp_path / "before"]
        await One(cluster).fill()
        await cluster.raft(await cluster.leader()).admin.backup(backups[0])
        readers = [asyncio.create_task(deploys.read(node)) for node in cluster.ids]
        readers += [asyncio.create_task(deploys.run_program(node)) for node in cluster.ids]
        for release in (Three, One) if seed % 2 else ():  # a deploy that is rolled back half way
            await deploys.deploy(release, cluster.ids[:2])
        for release in deploys.random.choice([[Three], [Two, Three]]):
            if seed % 3 == 2:  # a machine misses the deploy, and comes back with the earlier release
                cluster.crash("n3")
                await deploys.deploy(release, cluster.ids[:2])
                await cluster.run_for(deploys.random.uniform(0, 8))
                with suppress(LevelMismatch):
                    await deploys.deploy(deploys.releases["n3"], ["n3"])
            await deploys.deploy(release, cluster.ids)
            for _ in range(2):
                if (leader := await deploys.in_the_middle()) is not None:
                    with suppress(RaftError):
                        await cluster.raft(leader).admin.backup(file := tmp_path / str(len(backups)), timeout=5)
                        backups.append(file)
                    await deploys.strike(leader)
            await cluster.settle()
        await cluster.run_for(10)
        assert await Three(cluster).seen() == {"12"}
        for reader in readers:
            reader.cancel()
        await asyncio.wait(readers)
        assert not deploys.wrong
        assert deploys.written.keys() <= await Three(cluster).keys()
        assert Three in deploys.written.values()
    for backup in backups:
        async with memory_cluster(3, machine=Three) as restored:
            leader = await restored.leader()
            await leader.admin.restore(backup, into=leader.cluster_id)
            assert await Three(leader, timeout=60).seen() == {"12"}
