"""The model: an operator acts at random, repeats acts and picks wrong machines, under crashes, partitions and lost
disks. No act destroys the data that it replaces, and two clusters never accept writes side by side.
``--seeds FIRST:COUNT`` runs other seeds."""

import asyncio
import os
import shutil
from collections import Counter
from contextlib import suppress
from math import inf

import pytest
from seeding import seeds

from core.node.way_back.sites import THREE, Site, without_threads
from raftkit_core.errors import RaftError

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

NAMES = THREE.split()
STEPS = 25


def segments_in(folder):
    return Counter(hash(path.read_bytes()) for path in folder.rglob("*.seg"))


class Operator:
    def __init__(self, site, file):
        self.site = site
        self.file = file
        self.random = site.random
        self.history = []
        self.writers = []
        """The clusters that have accepted writes, in their order."""

    async def step(self):
        name = self.random.choice(NAMES)
        weights = {"start": 2, "stop_all": 1, "lose": 1, "isolate": 1, "heal": 4}
        weights |= {"restore": 3, "recover": 3, "rejoin": 7}
        (what,) = self.random.choices(list(weights), list(weights.values()))
        try:
            said = await getattr(self, what)(name)
        except RaftError as error:
            said = f"refused: {error}"
        self.history.append(f"{what} {name}: {said}")
        if self.random.random() < 0.6:  # as supervisors do
            self.history.append("start_all")
            await self.start_all(name)
        await asyncio.sleep(self.random.choice([0, 1, 4]))
        await self.check()

    async def check(self):
        found = await self.site.writers(1.5)
        self.history.append(f"writers: {found}")
        assert len(found) <= 1, "\n".join(self.history)
        if found and self.writers[-1:] != [*found]:
            assert found.isdisjoint(self.writers), "a replaced cluster serves again:\n" + "\n".join(self.history)
            self.writers += found

    async def start(self, name):
        await self.site.stop(name, kill=self.random.random() < 0.5)
        await self.site.start(name, backups=self.site.folder / "backups")

    async def start_all(self, name):
        for each in NAMES:
            if each not in self.site.running:
                with suppress(RaftError):
                    await self.start(each)

    async def stop_all(self, name):
        await self.site.stop()

    async def lose(self, name):
        await self.site.lose(name)

    async def isolate(self, name):
        self.site.hub.isolate(name)

    async def heal(self, name):
        self.site.hub.heal()

    async def restore(self, name):
        copy = shutil.copy(self.file, self.site.folder / f"copy-{self.random.randrange(3)}.snapshot")
        return await self.act(name, lambda line: line.restore(copy), keeps_segments=True)

    async def recover(self, name):
        return await self.act(name, lambda line: line.recover(*self.random.sample(NAMES, self.random.randrange(4))))

    async def rejoin(self, name):
        return await self.act(name, lambda line: line.rejoin(), keeps_segments=True)

    async def act(self, name, run, *, keeps_segments=False):
        """A crash is the folder as it was at one of the syncs."""
        await self.site.stop(name)
        if (before_act := self.random.choice([None, None, self.isolate, self.stop_all])) is not None:
            self.history.append(f"{before_act.__name__} {name}")
            await before_act(name)
        data = self.site.folder / name
        crashed = self.site.folder / "crashed"
        before = segments_in(data)
        syncs_left = self.random.randrange(40) if self.random.random() < 0.5 else inf

        def sync(descriptor):
            nonlocal syncs_left
            syncs_left -= 1
            if syncs_left == -1 and data.exists():
                shutil.copytree(data, crashed)

        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(os, "fsync", sync)
                patch.setattr(os, "fdatasync", sync)
                return await run(self.site.line(name)) + (", but crashed" if crashed.exists() else "")
        finally:
            if crashed.exists():
                shutil.rmtree(data)
                crashed.rename(data)
            assert not keeps_segments or before <= segments_in(data), "\n".join(self.history)


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.thorough(unless="^0$")
async def test_no_sequence_of_acts_makes_two_clusters_or_destroys_data(seed, tmp_path, monkeypatch):
    without_threads(monkeypatch)
    async with Site(tmp_path, seed) as site:
        operator = Operator(site, await site.with_backup(backups=tmp_path / "backups"))
        await operator.start_all(None)
        for _ in range(STEPS):
            await operator.step()

        # Whatever has happened, the manual's last resort leads out.
        await site.stop()
        site.hub.heal()
        await site.line("n1").restore(operator.file)
        await site.start("n1")
        await asyncio.sleep(2)
        for name in NAMES[1:]:
            await site.line(name).rejoin()
            await site.start(name)
        assert await site.served() == "old"
