"""Whatever happens to one file of a node, it loses no write in silence, and recovers if it knows who it is."""

import asyncio
import os
import shutil
from contextlib import suppress

import pytest
from adapter_matrix import GENERATED
from in_folders import POLICY, damage_events, flip, in_folders, value_of
from live_folders import copy_folder
from waiting import eventually

from raftkit_core.errors import RaftError, Stopped, StorageCorrupt
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.storage.data_folder import RestartToRejoin
from raftkit_core.types.soundness import flaws

pytestmark = pytest.mark.slow

SEGMENTS = {}
SQLITE = {"storage": "sqlite:raft.db"}
SQLITE_KV = {"state_machine": "sqlite-kv:kv.db"}
GENERATED_LOG = {"storage": "fresh:raft.log"}
GENERATED_KV = {"state_machine": "fresh-kv:fresh.db"}
FILES = {
    "log/manifest": SEGMENTS,
    "log/manifest.lock": SEGMENTS,
    "log/00000001.seg": SEGMENTS,
    "snapshots/current.snapshot": SEGMENTS,
    "raft.db": SQLITE,
    "raft.db-wal": SQLITE,
    "raft.db.lock": SQLITE,
    "kv.db": SQLITE_KV,
    "kv.db-wal": SQLITE_KV,
    "kv.db.lock": SQLITE_KV,
    "raft.log": GENERATED_LOG,
    "raft.log.lock": GENERATED_LOG,
    "fresh.db": GENERATED_KV,
    "fresh.db-wal": GENERATED_KV,
    "fresh.db.lock": GENERATED_KV,
}
WITH_THE_IDENTITY = ("log/manifest", "raft.db", "raft.log")
WRITTEN_IN_PLACE = (
    "log/00000001.seg",
    "raft.db",
    "raft.db-wal",
    "kv.db",
    "kv.db-wal",
    "raft.log",
    "fresh.db",
    "fresh.db-wal",
)


NOT_IN_SCAFFOLDS = {
    ("raft.log", "cut", "killed"): "it keeps no note of its synced end, so only the leader finds the loss",
    ("fresh.db", "flipped", "running"): "its author's rows have no checksums, so only a comparison of states finds it",
    ("fresh.db", "flipped", "killed"): "as while it runs",
}


def flipped(path):
    content = path.read_bytes()
    text = next((each for each in (b"<value 23>", b"<value 99>", b'"crc":') if each in content), None)
    for offset in [at + 7 for at in range(len(content)) if content.startswith(text, at)] if text else [None]:
        flip(path, offset)


def cut(path):
    os.truncate(path, len(path.read_bytes().rstrip(b"\0 ")) // 2)


def deleted(path):
    path.unlink()


def replaced(path):
    os.replace(shutil.copy(path, path.with_name("copy")), path)


async def kill(cluster, node_id):
    cluster.rafts[node_id].fail(Stopped("killed"))
    copy = copy_folder(cluster.folder(node_id), cluster.root / "killed")
    await cluster.stop(node_id)
    shutil.rmtree(cluster.folder(node_id))
    copy.rename(cluster.folder(node_id))


async def recovers(cluster, node_id):
    """Supervise the node until it is a healthy voter with every key."""
    await (await cluster.leader()).kv_cas("k23", value_of(23), value_of(23))

    async def is_well():
        raft = cluster.rafts[node_id]
        if raft.fatal is not None:
            assert isinstance(raft.fatal, RestartToRejoin)
            await cluster.stop(node_id)
            raft = await cluster.start(node_id)
        with suppress(RaftError):
            is_whole = len(await raft.kv_list("k", limit=1000, timeout=0.3)) == cluster.written
            return (
                is_whole
                and not flaws(NodeAccess(raft).vitals())
                and not (cluster.folder(node_id) / "rejoining").exists()
            )

    await eventually(is_well)
    await cluster.has_all_keys(node_id)


@pytest.mark.thorough(unless=r"^raft\.log-replaced-running$")
@pytest.mark.parametrize("state", ["running", "killed"])
@pytest.mark.parametrize("harm", [flipped, cut, deleted, replaced])
@pytest.mark.parametrize("name", FILES)
async def test_a_harmed_file(tmp_path, checks_often, make_adapters, name, harm, state):
    if reason := NOT_IN_SCAFFOLDS.get((name, harm.__name__, state)):
        pytest.skip(f"not applicable to the scaffold: {reason}")
    make_adapters(GENERATED)
    is_in_memory = "state_machine" not in FILES[name]
    async with in_folders(tmp_path, policy=POLICY, rejoin_after_damage=True, **FILES[name]) as cluster:
        node_id = (await cluster.follower()).id
        path = cluster.folder(node_id) / name
        await cluster.write(80)
        await cluster.stop(node_id)  # SQLite moves these writes from its -wal file into the database
        raft = await cluster.start(node_id)
        await cluster.write(20)
        if is_in_memory:
            await cluster.snapshot(raft)
        if state == "running":
            harm(path)
            await (await cluster.leader()).kv_put("later", b"")
            # SQLite may have the state's pages in its cache, so only their next reading shows a change.
            is_checked = harm is deleted or is_in_memory
            if name in WRITTEN_IN_PLACE if harm is replaced else is_checked and path.suffix != ".lock":
                await eventually(lambda: damage_events(raft))
            await asyncio.sleep(0.3)
        await kill(cluster, node_id)
        if state == "killed":
            harm(path)
        try:
            await cluster.start(node_id)
        except StorageCorrupt as error:
            hint = error.hint
        else:
            return await recovers(cluster, node_id)
        assert "its identity is unreadable" in hint or "put the whole folder back" in hint
        assert name in WITH_THE_IDENTITY


@pytest.mark.parametrize("was_there", [True, False])
@pytest.mark.thorough(unless="False")
async def test_a_missing_state_is_damage_only_if_it_was_there(tmp_path, was_there):
    async with in_folders(tmp_path, policy=POLICY, rejoin_after_damage=True, **SQLITE_KV) as cluster:
        await cluster.write(50)
        raft = await cluster.follower()
        raft.trigger().purge_log(40)
        await eventually(lambda: raft.metrics().value.purged)
        await cluster.stop(raft.id)
        if was_there:
            deleted(cluster.folder(raft.id) / "kv.db")
            await cluster.start(raft.id)
            await recovers(cluster, raft.id)
        else:
            with pytest.raises(RaftError, match="saved state is missing"):
                await cluster.start(raft.id, options={"state_machine": "sqlite-kv:mistyped.db"})


async def test_a_leader_with_a_damaged_state_lets_another_send_the_snapshot(tmp_path):
    async with in_folders(tmp_path, **SQLITE_KV) as cluster:
        await cluster.write(50)
        await cluster.stop("n1")
        flipped(tmp_path / "n1/kv.db")
        raft = await cluster.start("n1")
        await (await cluster.leader()).admin.transfer_leader("n1")
        raft.trigger().snapshot()
        await eventually(lambda: NodeAccess(raft).vitals().damaged == ("state machine",) and not raft.is_leader)
        assert raft.fatal is None


@pytest.mark.parametrize("name", ["log/00000001.seg", "raft.db-wal"])
async def test_a_zeroed_last_write_is_refused_until_the_loss_is_accepted(tmp_path, name):
    async with in_folders(tmp_path, 1, **FILES[name]) as cluster:
        await cluster.write(5)
        await cluster.rafts["n1"].kv_put("last", b"<last>" * 400)
        await kill(cluster, "n1")
        path = tmp_path / "n1" / name
        content = path.read_bytes()
        path.write_bytes(content[: content.index(b"<last>") + 512].ljust(len(content), b"\0"))
        with pytest.raises(StorageCorrupt, match="synced") as raised:
            await cluster.start("n1")
        assert raised.value.is_damage
        os.unlink(raised.value.hint.rpartition("delete ")[2].partition(",")[0])
        raft = await cluster.start("n1")
        assert await raft.kv_get("last") is None
        await cluster.has_all_keys("n1")
