"""A node finds its files whatever their folder is called, and wherever its program goes."""

import os
from contextlib import suppress
from pathlib import Path

import pytest
from waiting import eventually

from raftkit_core import Config, Node, open_raft
from raftkit_core.admin.tokens import new_token
from raftkit_core.errors import AccessDenied
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.security import Security
from raftkit_http import Client

pytestmark = pytest.mark.slow

CONFIG = Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1)


def node(folder, **options):
    members = {"n1": Node("memory:paths/n1")}
    return open_raft("n1", network="memory:paths", data_dir=folder, initial_cluster=members, config=CONFIG, **options)


async def write_and_snapshot(raft):
    index = (await raft.kv_put("k", b"v", timeout=60)).revision
    raft.trigger().snapshot()
    await raft.wait(60).metrics(lambda now: now.purged and now.purged.index >= index)


@pytest.mark.thorough
async def test_snapshots_that_an_older_release_has_misplaced_are_found_until_they_are_moved(tmp_path, caplog):
    folder, misplaced = tmp_path / "a%2Fb", tmp_path / "a/b/snapshots"
    async with node(folder, snapshots=f"file:{folder / 'snapshots'}") as raft:  # the URL of releases up to 0.1.17
        await write_and_snapshot(raft)
    assert (misplaced / "current.snapshot").exists()
    for is_moved in False, True:
        caplog.clear()
        async with node(folder) as raft:
            assert (await raft.kv_get("k", timeout=60)).value == b"v"
        assert (f"move {misplaced} to {folder / 'snapshots'}" in caplog.text) != is_moved
        if not is_moved:
            misplaced.rename(folder / "snapshots")


@pytest.mark.thorough
async def test_a_node_does_not_take_the_snapshots_of_one_whose_path_its_own_spells(tmp_path):
    async with node(tmp_path / "a/b") as raft:
        await write_and_snapshot(raft)
    async with node(tmp_path / "a%2Fb") as raft:
        assert await raft.kv_get("k", timeout=60) is None


@pytest.mark.parametrize("storage", ["segments:log", "sqlite:raft.db"])
@pytest.mark.thorough(unless=r"sqlite:raft\.db")
async def test_relative_adapters_without_a_data_folder_stay_where_they_began(storage, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "elsewhere").mkdir()
    async with node(None, storage=storage, snapshots="file:snapshots") as raft:
        os.chdir("elsewhere")
        await write_and_snapshot(raft)
        assert (await raft.status()).storage is not None
    assert not list((tmp_path / "elsewhere").iterdir())


@pytest.mark.thorough
async def test_a_relative_file_of_tokens_is_still_followed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    new_token(tmp_path / "tokens", "first", "read")
    (url,) = free_urls(1)
    options = {"initial_cluster": {"n1": Node(url)}, "security": Security(tokens=Path("tokens"))}
    async with open_raft("n1", network=url, data_dir="data", **options):
        os.chdir("data")
        token = new_token(tmp_path / "tokens", "later", "read")

        async def is_accepted():
            with suppress(AccessDenied):
                async with Client([url], token=token, timeout=60) as client:
                    return await client.kv_get("k") is None

        await eventually(is_accepted)
