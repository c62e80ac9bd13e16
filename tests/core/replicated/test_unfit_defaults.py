"""A default that does not fit its type, such as ``note: str = None``, which only a node with data refuses."""

from dataclasses import replace

import pytest

from core.replicated.deploying import recorded, snapshot, starts
from core.replicated.random_edits import REQUIRED, Release
from raftkit_core.replicated.editing.layouts import Edit
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


def release(kind, **fields):
    return Release(kind, "deque", {"a": (int, REQUIRED), **fields})


@pytest.mark.parametrize("kind", ["short struct", "model"])
async def test_records_that_have_it_from_the_start_can_gain_a_field(kind):
    old, new = release(kind, b=(str, None)).app, release(kind, b=(str, None), c=(int, 1)).app
    async with memory_cluster(1, machine=old) as cluster:
        await old(cluster.raft("n1")).add({"a": 1})
        assert await starts(cluster, new, "n1")
        assert await new(cluster.raft("n1")).read() == ([{"a": 7, "b": None, "c": 1}], {})


async def test_an_edit_cannot_make_a_stored_default_unfit():
    async with memory_cluster(1, machine=(old := release("struct", b=(str | None, None)).app)) as cluster:
        await old(cluster.raft("n1")).add({"a": 1})
        assert not await starts(cluster, release("struct", b=(str, None)).app, "n1")


@pytest.mark.parametrize("holder", ["deque", "dict"])
@pytest.mark.parametrize("kind", ["dataclass", "short struct", "model", "frozen model"])
@pytest.mark.thorough(keep_one_in=2)
async def test_a_field_that_holds_none_cannot_stop_being_optional(kind, holder):
    old, new = (replace(release(kind, b=field), holder=holder).app for field in ((str | None, None), (str, "")))
    async with memory_cluster(1, machine=old) as cluster:
        await old(cluster.raft("n1")).add({"a": 1})
        for _ in range(2):
            assert not await starts(cluster, new, "n1")
        assert await starts(cluster, old, "n1")
        assert await old(cluster.raft("n1")).read() == ([{"a": 7, "b": None}], {})


async def test_a_model_whose_none_an_earlier_release_let_through_still_opens(monkeypatch):
    old, new = release("model", b=(str | None, None)).app, release("model", b=(str, "")).app
    later = release("model", b=(str, ""), c=(int, 1)).app
    async with memory_cluster(1, machine=old) as cluster:
        await old(cluster.raft("n1")).add({"a": 1})
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(Edit, "keeps_unset_none", lambda self, field: True)
            assert await starts(cluster, new, "n1")
        await new(cluster.raft("n1")).add({"a": 0})
        assert await starts(cluster, new, "n1", crash=True)
        assert await starts(cluster, later, "n1")
        rows = await cluster.raft("n1").read(lambda machine: [row.b for row in machine.get_state().rows])
        assert rows == [None, ""]


@pytest.mark.parametrize("holder", ["deque", "dict"])
@pytest.mark.parametrize("kind", ["dataclass", "dataclass with code", "struct", "named tuple", "model"])
@pytest.mark.thorough(keep_one_in=4)
async def test_a_new_member_that_adds_it_can_read_its_own_snapshot(kind, holder):
    steps = release(kind), release(kind, b=(str, None)), release(kind, b=(str | None, None))
    old, new, mended = (replace(each, holder=holder).app for each in steps)
    async with memory_cluster(1, machine=old) as cluster:
        await old(cluster.raft("n1")).add({"a": 1})
        await cluster.start("n2", machine=new)
        await cluster.raft("n1").add_learner("n2", cluster.members("n2")["n2"])
        await cluster.raft("n1").change_membership({"n2"})
        await cluster.stop("n1")
        await recorded(cluster)
        for app in (new, mended):
            await snapshot(cluster.raft("n2"))
            assert await starts(cluster, app, "n2", crash=True)
            assert await app(cluster.raft("n2")).read() == ([{"a": 7, "b": None}], {})
            assert not (await cluster.raft("n2").status()).diverged
