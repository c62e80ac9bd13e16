"""Other timers pass the removals of an ``ExpiringDict``, without starving them or finding the dict full."""

import asyncio

import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import ExpiringDict
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]
KEYS = 600


class Full(ExpiringDict[int, int]):
    max_keys: int = KEYS


@pytest.mark.parametrize("run_on", ["leader", "all"])
@pytest.mark.parametrize("kind", [ExpiringDict[int, int], Full], ids=["roomy", "full"])
@pytest.mark.thorough(unless="full-all")
async def test_timers_pass_in_their_order(run_on, kind):
    class Site(Replicated, name="site/1", run_on=run_on):
        pages: kind
        unremoved: dict[int, int]

        @command
        def warm(self) -> None:
            for key in range(KEYS):
                self.pages.set(key, 0, 5).result()
            for number in range(200):
                self.after(seconds=5).refresh(number)

        @command
        def refresh(self, number: int) -> None:
            self.unremoved[number] = self.pages.size().result() - number
            self.pages.set(KEYS + number, 0, 1000).result()

        @query
        def seen(self) -> dict[int, int]:
            return self.unremoved

    async with memory_cluster(3, machine=Site) as cluster:
        site = Site(leader := await cluster.leader())
        await site.warm()
        due_ms = leader.machine.next_due_ms()
        assert [leader.machine.timers_late_ms(due_ms + each) for each in (-1, 700)] == [0, 700]
        await asyncio.sleep(10)
        seen = await site.seen()
        assert (list(seen), await site.pages.size()) == (list(range(200)), 200)
        if (run_on, kind) == ("all", Full):
            assert seen[0] == 0
        else:
            assert KEYS / 2 < seen[199] < seen[0] == KEYS
        assert (await leader.status()).timers_late_ms == 0
