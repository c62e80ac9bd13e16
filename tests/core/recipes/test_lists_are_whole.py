"""Without a limit, a recipe lists all that it holds, or raises."""

import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import ExpiringDict, WorkQueue, expiring_dict, work_queue
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


class App(Replicated):
    cache: ExpiringDict[int, int]
    jobs: WorkQueue[int]

    @command
    def fill(self, first: int) -> None:
        for key in range(first, first + 100):
            self.cache.set(key, key, 3600).result()
        for item in range(10):
            self.jobs.put(item, max_attempts=1).result()
            self.jobs.nack(self.jobs.try_take().result().receipt).result()

    @query
    def in_a_query(self) -> tuple[int, int]:
        return len(self.cache.items().result()), len(self.jobs.dead_letters().result())

    @command
    def in_a_command(self) -> tuple[int, int]:
        return self.in_a_query().result()


class Everywhere(App, run_on="all"):
    pass


@pytest.mark.parametrize(("kind", "in_a_command"), [(App, (1100, 110)), (Everywhere, (1000, 100))])
@pytest.mark.thorough(unless="App-in_a_command0")
async def test_only_a_command_that_every_node_runs_keeps_the_cut(kind, in_a_command, monkeypatch):
    async with memory_cluster(1, machine=kind) as cluster:
        app = kind(await cluster.leader(), timeout=60)
        for first in range(0, 1100, 100):
            await app.fill(first)
        assert await app.in_a_command() == in_a_command
        assert await app.in_a_query() == (1100, 110)
        for listing, module, count in (app.cache.items, expiring_dict, 1100), (app.jobs.dead_letters, work_queue, 110):
            monkeypatch.setattr(module, "MAX_LISTED", count)
            assert len(await listing()) == count
            monkeypatch.setattr(module, "MAX_LISTED", count - 1)
            with pytest.raises(ValueError, match="give a limit"):
                await listing()
            assert len(await listing(3)) == 3
