"""Commands run on the leader unless the class, or the nearest base that names ``run_on``, says otherwise."""

import asyncio
from dataclasses import dataclass
from uuid import uuid4

import pytest

from raftkit_core import Part, Replicated, command, index, query
from raftkit_core.errors import ConfigError, LevelMismatch
from raftkit_core.recipes import WorkQueue
from raftkit_core.replicated.editing.layouts import layout_of
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster

OF_FAILED_TIMERS = ["failed_timers", "drop_timer", "retry_timers"]


class Shop(Replicated, name="shop/1"):
    orders: list[str]

    @command
    def order(self) -> str:
        self.orders.append(uuid4().hex)
        return self.orders[-1]

    @query
    def listed(self) -> list[str]:
        return self.orders


class Mixin(Replicated):
    pass


class Everywhere(Shop, run_on="all"):
    pass


class Heir(Everywhere):
    pass


class Switched(Everywhere, run_on="leader", since=2):
    pass


@pytest.mark.virtual_time
@pytest.mark.slow
async def test_a_command_that_draws_an_id_gives_one_state(caplog):
    async with memory_cluster(3, machine=Shop) as cluster:
        made = await Shop(await cluster.leader()).order()
        await asyncio.sleep(30)
        assert [await Shop(raft).listed() for raft in cluster.rafts.values()] == [[made]] * 3
        assert await Shop(cluster.raft("n1")).failed_timers() == []
    assert "run_on" not in caplog.text


@pytest.mark.parametrize(
    ("bases", "options", "level"),
    [
        ((Shop,), {}, 1),
        ((Heir,), {}, None),
        ((Mixin, Everywhere), {}, None),
        ((Mixin, Switched), {}, 2),
        ((Heir, Switched), {}, 2),
        ((Switched,), {"run_on": "leader"}, 2),
        ((Mixin, Switched), {"run_on": "leader"}, 1),  # as such a class has stored it
        ((Switched,), {"run_on": "all"}, None),
        ((Shop,), {"since": 3}, 3),
    ],
)
def test_the_nearest_base_that_names_run_on_counts(bases, options, level):
    assert type("App", bases, {}, **options).__raftkit__.leader_runs_from == level


@pytest.mark.parametrize("bases", [(Shop,), (Mixin, Shop), (Mixin, Switched)])
@pytest.mark.parametrize("options", [{}, {"run_on": "leader"}])
def test_a_subclass_on_the_leader_has_the_methods_of_failed_timers(bases, options):
    kind = type("App", bases, {}, **options)
    assert list(kind.__raftkit__.methods) == ["order", "listed", *OF_FAILED_TIMERS]
    assert rehearse(kind).retry_timers().result() == 0


def test_a_base_or_part_that_names_nothing_adds_no_methods():
    class App(Shop):
        jobs: WorkQueue[str]

    assert list(layout_of(Everywhere.__raftkit__).lines) == ["orders", "order"]
    for name in OF_FAILED_TIMERS:
        assert not hasattr(Everywhere, name)
        assert not hasattr(rehearse(App).jobs, name)
        assert f"jobs.{name}" not in App.__raftkit__.methods


@pytest.mark.parametrize("run_on", ["leader", "all", None])
def test_a_base_that_names_nothing_leaves_those_names_free(run_on):
    class Helpers:
        drop_timer: int

        def retry_timers(self):
            return "own"

    class Base(Helpers, Mixin):
        pass

    class App(Shop, Base, run_on=run_on):
        failed_timers: list[str]

        @query
        def own(self) -> tuple[list[str], int, str]:
            return self.failed_timers, self.drop_timer, self.retry_timers()

    assert rehearse(App).own().result() == ([], 0, "own")


def test_stored_types_are_checked_only_where_the_leader_runs_the_class():
    @dataclass(eq=False)
    class Tag:
        text: str

    class Tagged(Shop):
        tags: set[Tag]

    class Kept(Tagged, run_on="all"):
        pass

    assert rehearse(Kept).listed().result() == []
    with pytest.raises(ConfigError, match="compared by identity") as refused:
        rehearse(Tagged)
    assert 'run_on="all"' in refused.value.hint


class Names(Part):
    names: dict[int, str] = {1: "b", 2: "a"}  # noqa: RUF012
    by_name = index(names, lambda name: name)

    @query
    def first(self) -> str:
        return next(iter(self.by_name))


def test_a_part_with_indexes_needs_only_a_holder_on_the_leader():
    class App(Shop):
        names: Names

    assert rehearse(App).names.first().result() == "a"
    with pytest.raises(ConfigError, match="a part with indexes"):
        type("App", (Everywhere,), {"__annotations__": {"names": Names}})


@pytest.mark.virtual_time
async def test_data_of_the_former_default_is_refused_with_both_remedies():
    async with memory_cluster(3, machine=Everywhere) as cluster:
        await cluster.leader()
        await cluster.stop("n3")
        with pytest.raises(LevelMismatch) as refused:
            await cluster.start("n3", machine=Shop)
    assert f"{__name__}.Shop runs them on the leader" in refused.value.message
    assert refused.value.hint.index('run_on="all"') < refused.value.hint.index('run_on="leader", since=2')
