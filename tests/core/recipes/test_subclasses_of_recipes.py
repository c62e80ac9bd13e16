"""What a release adds to a recipe or an index leaves the application's own code in force."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

from raftkit_core import Replicated, command, index, query
from raftkit_core.recipes import ExpiringDict, NamedQueues, WorkQueue
from raftkit_core.testing import Simulation, rehearse
from raftkit_core.types.data import PageRequest


def test_clear_calls_an_overridden_cancel_and_names_stay_free():
    class Counted(NamedQueues[str]):
        delayed_jobs: int = 0

        @command
        def cancel(self, job_id: int) -> bool:
            self.delayed_jobs += 1
            return super().cancel(job_id).result()

        @query
        def cancelled(self) -> int:
            return self.delayed_jobs

    class App(Replicated):
        jobs: Counted

    jobs = rehearse(App).jobs
    jobs.put("a", delay=9)
    assert (jobs.clear().result(), jobs.cancelled().result()) == (1, 1)


@pytest.mark.virtual_time
@pytest.mark.parametrize("run_on", ["all", "leader"])
async def test_the_overview_runs_no_overridden_query(run_on):
    class Own(WorkQueue[str]):
        @query
        def counts(self) -> str:
            return "many"

    class App(Replicated, name="app/1", run_on=run_on):
        jobs: Own

    async with Simulation(0, 1, machine=App) as cluster:
        await App(cluster).jobs.put("a", delay=500)
        found = await cluster.raft("n1")._services.data.sizes(5, PageRequest("jobs", "delayed"))
    assert (found.summaries[0].counts["delayed"], found.page.rows[0]["item"]) == (1, "a")


@dataclass
class Price:
    name: str
    amount: Decimal


@pytest.mark.parametrize("formula", [lambda price: str(price.amount), lambda price: f"{price.name}{price}"])
def test_an_index_sees_each_change_in_place(formula):
    class App(Replicated):
        prices: dict[int, Price] = {}  # noqa: RUF012
        by_text = index(prices, formula)

        @command
        def change(self) -> int:
            price = self.prices[1] = Price("bolt", Decimal("1.0"))
            assert len(self.by_text) == 1
            price.amount = Decimal("1.00")
            return len(self.by_text.of(formula(price)))

    assert rehearse(App).change().result() == 1


@pytest.mark.parametrize("run_on", ["leader", "all"])
def test_a_subclass_may_keep_sorted_keys_of_its_own(run_on):
    class Own(ExpiringDict[str, int], run_on=run_on):
        _sorted_keys: list[str]

    cache = rehearse(Own)
    cache.set("a", 1, 60).result()
    assert cache.items(prefix="a").result() == [("a", 1)]
