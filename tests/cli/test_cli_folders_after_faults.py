"""The commands for stopped nodes on real stores: the procedures on every adapter, and after a kill or damage."""

import asyncio
import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from adapter_matrix import STORAGES, Adapters, every_adapter, every_durable_machine, every_storage
from live_folders import copy_folder
from segment_logs import files_in

from raftkit_core import Config, Node, open_raft
from raftkit_core.errors import IdentityError
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.storage.segments.log_storage import SegmentLogStorage

pytestmark = pytest.mark.slow
SEGMENTS = Adapters("segments")
SQLITE = Adapters("sqlite+sqlite-kv")
both = pytest.mark.parametrize("adapters", [SEGMENTS, SQLITE], ids=["segments", "sqlite"])
THREE = ("n1", "n2", "n3")
CONFIG = Config(heartbeat_interval_ms=30, election_timeout_min_ms=200, election_timeout_max_ms=400, leader_lease_ms=200)
SECRET = b"forget-this-address"


@asynccontextmanager
async def cluster(adapters=SEGMENTS, names=("n1",), *, is_new=True):
    options = {"network": "memory:folders", "config": CONFIG}
    if is_new:
        options["initial_cluster"] = {name: Node(f"memory:folders/{name}") for name in names}
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(open_raft(name, **adapters.options(name), **options)) for name in names
        ]
        await nodes[0].wait(60).any_leader()
        yield nodes


def flags(adapters=SEGMENTS, name="n1"):
    return "--id", name, "--data-dir", name, *adapters.flags(name)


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
        copy_folder(Path("n1"), Path("killed"))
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
@pytest.mark.thorough(unless="stopped-segments")
def test_commands_that_inspect_change_no_file_and_report_a_torn_write(raftkit, adapters, is_killed, caplog):
    index = asyncio.run(fill(adapters))
    if is_killed:
        kill_during_a_write(adapters)
    before = files_in(Path("n1"))
    reporting = [
        ("storage", "info", *flags(adapters)),
        ("storage", "verify", *flags(adapters)),
        ("storage", "backup", "file", "--dry-run", *flags(adapters)),
        ("storage", "migrate", "--from", adapters.storage(), "--to", "sqlite:other.db", "--dry-run", *flags(adapters)),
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
        places = [
            hint.index(way) for way in ("node rejoin", "member rejoin", "raftkit recover", "backup", "current.snapshot")
        ]
        assert places == sorted(places)
    Path("n1").rename("old")
    network = ("--network", "memory:folders/n1")
    raftkit.json("snapshot", "restore", "old/snapshots/current.snapshot", *flags(), *network, "--yes")
    assert asyncio.run(keys_of()) == [["before"]]


def holders_of_the_secret(adapters, name):
    files = files_in(Path(name)) | (files_in(adapters.servers[name].folder) if adapters.servers else {})
    return [path for path, content in files.items() if SECRET in content]


@every_adapter
@pytest.mark.thorough(unless="^segments$")
def test_the_procedure_removes_deleted_data_from_all_files_of_a_cluster(raftkit, adapters):
    index = asyncio.run(fill(adapters, THREE))
    assert all(holders_of_the_secret(adapters, name) for name in THREE)
    Path("n2/snapshots/aa-01.part").write_bytes(SECRET)
    for name in THREE:
        done = raftkit.json("storage", "scrub", str(index), *flags(adapters, name), code=10 if adapters.servers else 0)
        if adapters.servers:
            assert "BGREWRITEAOF" in done["error"]["hint"]
            adapters.rewrite_server_files(name)
        assert holders_of_the_secret(adapters, name) == []
    assert asyncio.run(keys_of(adapters, THREE)) == [["after", "before"]] * 3
    assert not any(holders_of_the_secret(adapters, name) for name in THREE)


def test_scrub_fails_if_the_snapshot_is_too_old_or_the_adapter_cannot_do_it(raftkit, monkeypatch):
    index = asyncio.run(fill())
    error = raftkit.json("storage", "scrub", str(index + 100), *flags(), code=10)["error"]
    assert "snapshot create --node n1" in error["hint"]
    assert raftkit.json("storage", "info", *flags())["data"]["log"]["purged"] is None
    monkeypatch.setattr(SegmentLogStorage, "scrub", RaftLogStorage.scrub)
    assert raftkit.json("storage", "scrub", str(index), *flags(), code=10)["data"]["unsupported"] == ["log"]


@every_adapter
@pytest.mark.thorough(unless="segments|redis-kv")
async def test_no_command_for_stopped_nodes_disturbs_a_running_one(raftkit, adapters):
    async def run(line, code=10):
        return await asyncio.to_thread(raftkit.json, *line.split(), code=code)

    store = " ".join(flags(adapters))
    await fill(adapters)
    await run(f"storage backup n1.backup {store}", 0)
    migrate = f"migrate --from {adapters.storage()} --to sqlite:other.db"
    verbs = ["info", "verify", "backup file", "scrub 1", "skip 3 --dry-run", f"{migrate} --dry-run", f"{migrate} --yes"]
    async with cluster(adapters, is_new=False) as (node,):
        for line in [*(f"storage {verb} {store}" for verb in verbs), f"recover n1 {' '.join(adapters.flags())}"]:
            assert (await run(line))["error"]["code"] == "STORAGE_LOCKED", line
        await run(f"storage restore n1.backup --yes {store}")
        await node.kv_put("still", b"running")


@every_storage
@pytest.mark.parametrize("other", STORAGES)
@pytest.mark.thorough(unless="^segments-segments$")
def test_a_log_moves_to_another_storage_and_back(raftkit, adapters, make_adapters, other):
    def move(source, target):
        before = raftkit.json("storage", "verify", *place, "--storage", source)["data"]
        raftkit.json("storage", "migrate", *place, "--from", source, "--to", target, "--yes")
        after = raftkit.json("storage", "verify", *place, "--storage", target)["data"]
        assert after == before | {"location": after["location"]}
        with pytest.raises(IdentityError, match="migrated to"):
            asyncio.run(write(source, "refused"))

    async def write(storage, key):
        async with open_raft("n1", storage=storage, data_dir="n1", network="memory:folders", config=CONFIG) as raft:
            await raft.kv_put(key, b"", timeout=60)
            return [record.key for record in await raft.kv_list("")]

    place = flags(adapters)[:4]
    home = adapters.storage()
    away = make_adapters(other).storage()
    if away == home:
        away += "2"
    asyncio.run(fill(adapters))
    move(home, away)
    asyncio.run(write(away, "moved"))
    if adapters.servers:
        raftkit.json("storage", "erase", *flags(adapters), "--yes")
    else:
        Path("n1", home.partition(":")[2]).rename("retired")
    move(away, home)
    assert asyncio.run(write(home, "returned")) == ["after", "before", "moved", "returned"]


async def purge_beyond_the_snapshot(adapters):
    """With a durable machine, the key ``after`` is then only in the machine's own data."""
    async with cluster(adapters, is_new=False) as (node,):
        await node.kv_get("any")
        now = node.metrics().value
        index = now.snapshot.index if adapters.machine() == "kv" else now.last_applied.index
        node.trigger().purge_log(index)
        await node.wait(60).metrics(lambda now: now.purged and now.purged.index >= index, "a purge")


@every_adapter
@pytest.mark.parametrize("way", ["restore and recover", "migrate"])
@pytest.mark.thorough(unless="^migrate-sqlite$")
def test_a_node_goes_on_in_another_folder_with_other_servers(raftkit, adapters, make_adapters, request, way):
    asyncio.run(fill(adapters))
    asyncio.run(purge_beyond_the_snapshot(adapters))
    Path("n1").rename("old")
    old = ("--id", "n1", "--data-dir", "old", *adapters.flags())
    new = make_adapters(request.node.callspec.params["adapters"])
    if way == "migrate":
        urls = ("--from", adapters.storage(), "--to", new.storage())
        raftkit.json("storage", "migrate", *old, *urls, "--to-data-dir", "n1", "--yes")
    else:
        raftkit.json("storage", "backup", "n1.backup", *old)
        raftkit.json("storage", "restore", "n1.backup", *flags(new), "--yes")
        assert raftkit.json("recover", "n1", *new.flags(), "--yes")["data"]["applied"]
    assert raftkit.json("storage", "verify", *flags(new))["data"]["findings"] == []
    assert asyncio.run(keys_of(new)) == [["after", "before"]]


@every_durable_machine
@pytest.mark.thorough(unless=r"sqlite\+sqlite-kv")
def test_a_named_group_is_recovered_with_its_machine_beside_another_group(raftkit, adapters):
    async def write(group, key):
        options = adapters.options() | {"data_dir": group, "network": "memory:folders", "config": CONFIG}
        async with open_raft("n1", group=group, **options) as raft:
            if raft.is_pristine:
                await raft.initialize(["n1"])
            await raft.kv_put(key, b"", timeout=60)
            return [record.key for record in await raft.kv_list("")]

    for group in ("east", "west"):
        asyncio.run(write(group, group))
    assert raftkit.json("recover", "n1=east", "--group", "east", *adapters.flags(), "--yes")["data"]["applied"]
    for group in ("east", "west", "east"):
        assert asyncio.run(write(group, "again")) == ["again", group]
