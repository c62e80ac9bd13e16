"""``restore``, ``recover`` and ``rejoin`` of the start line, with the log or the keys in SQLite."""

import pytest
from waiting import eventually

from core.node.way_back.sites import THREE, Site
from raftkit_core.errors import RaftError

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("storage", "machine"), [("sqlite:raft.db", "kv"), ("sqlite:raft.db", "sqlite-kv"), ("segments:log", "sqlite-kv")]
)
async def test_all_three_acts(storage, machine, tmp_path):
    options = {"machine": machine, "storage": storage, "clock": None}

    async def put(raft, value):
        await eventually(lambda: raft.kv_put("a", value), ignoring=RaftError)

    async def served():
        found = [await eventually(lambda r=each: r.kv_get("a"), ignoring=RaftError) for each in site.running.values()]
        assert len({each.cluster_id for each in site.running.values()}) == 1
        return {each.value for each in found}

    async with Site(tmp_path) as site:
        raft = await site.start(THREE, **options)
        await put(raft, b"old")
        await raft.admin.backup(file := tmp_path / "old.snapshot")
        await put(raft, b"new")
        assert await served() == {b"new"}
        await site.stop(kill=True)

        await site.line("n1", **options).restore(file)
        await site.start("n1", **options)
        for name in "n2", "n3":
            assert "replaced-1" in await eventually(site.line(name, **options).rejoin, ignoring=RaftError)
            await site.start(name, **options)
        assert await served() == {b"old"}
        await put(site.running["n3"], b"later")
        assert await served() == {b"later"}

        await site.lose("n1 n2")
        await site.stop()
        await site.line("n3", **options).recover("n1", "n2")
        await site.start("n3 n1 n2", **options)
        assert await served() == {b"later"}
        await site.stop()

        former = options | {"data_dir": tmp_path / "n3/replaced-1"}
        await site.line("n3", "n3", **former).recover("n1", "n2")
        await site.start("n3", "n3", **former)
        assert await served() == {b"new"}
