"""The verdict of ``check deploy`` is what then happens, and no edit that starts changes or loses a stored value.

``--seeds 0:200`` makes 2,000 edits.
"""

from decimal import Decimal
from random import Random

import msgspec
import pytest
from seeding import seeds

from core.replicated.deploying import forecast, recorded, snapshot, starts, starts_after_full_stop
from core.replicated.random_edits import HOLDERS, KINDS, REQUIRED, VALUES, Release, edited, random_field
from raftkit_core.testing.cluster import memory_cluster

pytestmark = pytest.mark.slow

EDITS = 10
NODES = ("n1", "n2", "n3")


def plain(value):
    return msgspec.json.decode(msgspec.json.encode(value))


class History:
    """A cluster that goes from release to release, and the rows that it must have."""

    def __init__(self, cluster, release, random):
        self.cluster, self.release, self.random, self.rows = cluster, release, random, []

    async def write(self):
        fields, random = self.release.fields, self.random
        given = [name for name, (_, default) in fields.items() if default is REQUIRED or random.random() < 0.2]
        choices = {name: random.randrange(2) for name in given}
        await self.release.app(await self.cluster.leader(), timeout=20).add(choices)
        self.rows.append(self.release.defaults | {name: VALUES[fields[name][0]][at] for name, at in choices.items()})

    async def adopt(self, new):
        for row in self.rows:
            for name in row.keys() - new.fields.keys():
                assert plain(row.pop(name)) == plain(self.release.defaults[name]), "a value was lost"
            for name, value in row.items():
                if type(value) in (int, float) and new.fields[name][0] is Decimal:
                    row[name] = Decimal(str(value))
        self.release, self.rows = new, [new.defaults | row for row in self.rows]
        await recorded(self.cluster)

    async def check(self):
        attributes = {name: initial for name, (_, initial) in self.release.attributes.items()}
        for raft in self.cluster.rafts.values():
            assert plain(await self.release.app(raft).read()) == plain([self.rows, attributes])
            assert not raft._services.member.alarms
        assert len({raft.machine.digest() for raft in self.cluster.rafts.values()}) == 1

    async def starts(self, release, node):
        raft = self.cluster.rafts.get(node)
        if raft is not None and not raft.fatal and self.random.random() < 0.25:
            await snapshot(raft)
        return await starts(self.cluster, release.app, node, crash=self.random.random() < 0.4)

    async def edit(self, folder):
        cluster, random, old = self.cluster, self.random, self.release
        new, (first, *others) = edited(old, random), random.sample(NODES, 3)
        found = await forecast(cluster.raft("n1"), new.app, folder)
        print(f"{found.verdict}: {new}: {found.reason}")
        assert await self.starts(new, first) == (found.verdict != "refused")
        if found.verdict == "refused":
            assert await self.starts(old, first)
            assert await starts_after_full_stop(cluster, new.app) == found.starts_after_full_stop
            assert found.starts_after_full_stop or await starts(cluster, old.app, *NODES)
            await self.adopt(new if found.starts_after_full_stop else old)
        elif random.random() < 0.25:
            print("abandoned")
            await snapshot(cluster.raft(first))
            assert await starts(cluster, old.app, first)
        else:
            await self.write()
            for node in others:
                assert await self.starts(new, node)
            await self.adopt(new)
            await self.write()
            await self.check()
            assert await self.starts(old, first) == (found.verdict == "reversible")
            if found.verdict == "reversible":
                assert plain((await old.app(cluster.raft(first)).read())[0]) == plain(self.rows)
            assert await self.starts(new, first)


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(10))
@pytest.mark.thorough(unless="^7$")
async def test_the_verdict_is_what_happens(seed, tmp_path):
    random, kind = Random(seed), list(KINDS)[seed % len(KINDS)]
    release = Release(kind, random.choice(HOLDERS), {"a": random_field(random, True), "b": random_field(random)})
    print(release)
    async with memory_cluster(3, machine=release.app, seed=seed) as cluster:
        history = History(cluster, release, random)
        for _ in range(EDITS):
            await history.write()
            await history.edit(tmp_path)
            await history.check()
