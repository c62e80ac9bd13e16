"""The commands for stopped nodes on real folders: after a kill, after damage, and after a deletion."""

import asyncio
import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from segment_logs import files_in

from raftkit_core import Config, Node, open_raft
from raftkit_core.storage.segments.log_storage import SegmentLogStorage

pytestmark = pytest.mark.slow
SEGMENTS = ("segments:log", "kv")
SQLITE = ("sqlite:raft.db", "sqlite-kv")
both = pytest.mark.parametrize("adapters", [SEGMENTS, SQLITE], ids=["segments", "sqlite"])
THREE = ("n1", "n2", "n3")
CONFIG = Config(heartbeat_interval_ms=30, election_timeout_min_ms=200, election_timeout_max_ms=400, leader_lease_ms=200)
SECRET = b"forget-this-address"


@asynccontextmanager
async def cluster(adapters=SEGMENTS, names=("n1",), *, is_new=True):
    options = {"storage": adapters[0], "state_machine": adapters[1], "network": "memory:folders", "config": CONFIG}
    if is_new:
        options["initial_cluster"] = {name: Node(f"memory:folders/{name}") for name in names}
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(open_raft(name, data_dir=Path(name), **options)) for name in names]
        await nodes[0].wait(60).any_leader()
        yield nodes


def flags(adapters=SEGMENTS, name="n1"):
    return "--id", name, "--data-dir", name, "--storage", adapters[0], "--state-machine", adapters[1]


async def snapshot(raft):
    await raft.kv_get("any")
    index = raft.metrics().value.last_applied.index
    raft.trigger().snapshot()
    await raft.wait(60).metrics(lambda now: now.snapshot and now.snapshot.index >= index, "a snapshot")
    return index


async def fill(adapters=SEGMENTS, names=("n1",)):
    """Returns an index after a deletion, which the snapshots reach. ``killed`` is n1's folder as a kill leaves it."""
    async with cluster(adapters, names) as nodes:
        await nodes[0].kv_put(SECRET.decode(), SECRET * 500)
        await nodes[0].kv_put("before", b"first value")
        await snapshot(nodes[-1])
        await nodes[0].kv_delete(SECRET.decode())
        index = min([await snapshot(each) for each in nodes])
        await nodes[0].kv_put("after", b"last value")
        for each in nodes:
            await each.kv_get("after")
        shutil.copytree("n1", "killed")
    return index


async def keys_of(adapters=SEGMENTS, names=("n1",)):
    async with cluster(adapters, names, is_new=False) as nodes:
        return [[record.key for record in await each.kv_list("")] for each in nodes]


def kill_during_a_write(adapters):
    shutil.rmtree("n1")
    Path("killed").rename("n1")
    Path("n1/snapshots/aa-01.tmp").write_bytes(b"unfinished")
    if adapters == SEGMENTS:
        path = Path("n1/log/00000001.seg")
        path.write_bytes(path.read_bytes()[:-512] + b"\xff" * 512)
    else:
        path = Path("n1/raft.db-wal")
        content = path.read_bytes()
        path.write_bytes(content + content[-4120:-2000] + bytes(2000))


def damage(name):
    path = Path(name, "log/00000001.seg")
    path.write_bytes(path.read_bytes().replace(b"last value", b"lost value"))


@both
@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
def test_commands_that_inspect_change_no_file_and_report_a_torn_write(raftkit, adapters, is_killed, caplog):
    index = asyncio.run(fill(adapters))
    if is_killed:
        kill_during_a_write(adapters)
    before = files_in(Path("n1"))
    reporting = [
        ("storage", "info", *flags(adapters)),
        ("storage", "verify", *flags(adapters)),
        ("storage", "backup", "file", "--dry-run", *flags(adapters)),
        ("storage", "migrate", "--from", adapters[0], "--to", "sqlite:other.db", "--dry-run", *flags(adapters)),
        ("recover", "n1", *flags(adapters)[4:]),
    ]
    for words in reporting:
        result = raftkit(*words)
        assert result.exit_code == 0, result.stderr
        assert ("drops an incomplete" in result.stderr) == is_killed, words
        assert files_in(Path("n1")) == before, words
    assert raftkit("storage", "set-addresses", "n1=http://127.0.0.1:1", "--dry-run", *flags(adapters)).exit_code == 0
    raftkit("storage", "skip", str(index + 1), "--dry-run", *flags(adapters))
    assert raftkit.json("storage", "verify", *flags(adapters))["data"]["log"]["last"]["index"] > index
    assert files_in(Path("n1")) == before
    assert asyncio.run(keys_of(adapters)) == [["after", "before"]]
    assert ("dropping an incomplete" in caplog.text) == is_killed


def test_verify_keeps_and_reports_a_write_ahead_log_whose_first_write_is_torn(raftkit):
    asyncio.run(fill(SQLITE))
    Path("n1/raft.db-wal").write_bytes(Path("killed/raft.db-wal").read_bytes()[:2000])
    before = files_in(Path("n1"))
    assert "raft.db-wal" in raftkit.json("storage", "verify", *flags(SQLITE))["data"]["dropped"]
    assert files_in(Path("n1")) == before


def test_the_plan_of_a_recovery_creates_no_state_machine(raftkit):
    asyncio.run(fill())
    raftkit.json("recover", "n1", "--storage", "segments:log", "--state-machine", "sqlite-kv")
    assert not list(Path("n1").glob("kv.db*"))


def test_recover_passes_over_damaged_folders_and_leaves_them_as_they_are(raftkit):
    asyncio.run(fill(names=THREE))
    damage("n1")
    damage("n3")
    before = files_in(Path("n3"))
    data = raftkit.json("recover", *THREE, "--storage", "segments:log", "--yes")["data"]
    assert (data["survivor"], [each["node"] for each in data["damaged"]]) == ("n2", ["n1", "n3"])
    assert files_in(Path("n3")) == before
    assert asyncio.run(keys_of(names=["n2"])) == [["after", "before"]]


def test_the_advice_for_the_last_damaged_folder_leads_to_its_own_snapshot(raftkit):
    asyncio.run(fill())
    damage("n1")
    for words in (("storage", "verify", *flags()), ("recover", "n1", "--storage", "segments:log")):
        hint = raftkit.json(*words, code=10)["error"]["hint"]
        places = [hint.index(way) for way in ("member rejoin", "raftkit recover", "current.snapshot", "backup")]
        assert places == sorted(places)
    Path("n1").rename("old")
    network = ("--network", "memory:folders/n1")
    raftkit.json("snapshot", "restore", "old/snapshots/current.snapshot", *flags(), *network, "--yes")
    assert asyncio.run(keys_of()) == [["before"]]


def holders_of_the_secret(name):
    return [path for path, content in files_in(Path(name)).items() if SECRET in content]


@both
def test_the_procedure_removes_deleted_data_from_all_files_of_a_cluster(raftkit, adapters):
    index = asyncio.run(fill(adapters, THREE))
    assert all(holders_of_the_secret(name) for name in THREE)
    Path("n2/snapshots/aa-01.part").write_bytes(SECRET)
    for name in THREE:
        raftkit.json("storage", "scrub", str(index), *flags(adapters, name))
        assert holders_of_the_secret(name) == []
    assert asyncio.run(keys_of(adapters, THREE)) == [["after", "before"]] * 3
    assert not any(holders_of_the_secret(name) for name in THREE)


def test_scrub_fails_if_the_snapshot_is_too_old_or_the_adapter_cannot_do_it(raftkit, monkeypatch):
    index = asyncio.run(fill())
    error = raftkit.json("storage", "scrub", str(index + 100), *flags(), code=10)["error"]
    assert "snapshot create --node n1" in error["hint"]
    assert raftkit.json("storage", "info", *flags())["data"]["log"]["purged"] is None
    monkeypatch.delattr(SegmentLogStorage, "scrub")
    assert raftkit.json("storage", "scrub", str(index), *flags(), code=10)["data"]["unsupported"] == ["log"]
