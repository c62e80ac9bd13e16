"""A forgotten or misread setting makes no node start empty, and makes no command skip a part of its data."""

import asyncio
import shutil
from pathlib import Path

import pytest

from raftkit_core import Node, hookimpl, open_raft
from raftkit_core.errors import ConfigError, StoreLostWrites
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage, MemorySnapshotStorage

pytestmark = pytest.mark.slow

FOLDER = Path("raftkit-data/n1")
NETWORK = "memory:forgotten"


def settings(path, node="", more=""):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(f'[node]\nid = "n1"\n{node}\n[network]\nurl = "{NETWORK}"\n{more}\n')
    return str(path)


def write(**options):
    with open_raft("n1", network=NETWORK, **options) as raft:
        raft.initialize({"n1": Node(f"{NETWORK}/n1")})
        raft.kv_put("key", b"the value", timeout=30)


def read(**options):
    with open_raft("n1", network=NETWORK, **options) as raft:
        return None if raft.run(is_pristine) else raft.kv_get("key", timeout=30).value


async def is_pristine(raft):
    return raft.is_pristine


def refusal(raftkit, file, *, check_warns=False):
    """A program, ``config check`` and ``node run`` refuse alike, and create nothing. Returns the commands' error."""
    before = set(Path().rglob("*"))
    with pytest.raises(ConfigError) as refused:
        read(config_file=file)
    checked = raftkit.json("node", "run", "-c", file, code=9, endpoint=None)["error"]
    if check_warns:  # it cannot know the node's flags and working directory
        assert any(checked["message"] in each for each in raftkit.json("config", "check", file)["data"]["warnings"])
    else:
        assert checked == raftkit.json("config", "check", file, code=9)["error"]
    assert checked["message"].replace(f"{Path.cwd()}/", "") == refused.value.message.replace(f"{Path.cwd()}/", "")
    assert set(Path().rglob("*")) == before
    return checked


# --- the storage ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kept", ["*", "receipts", "orders.db*"])
@pytest.mark.thorough(unless="receipts")
def test_no_new_log_begins_in_the_folder_of_another(raftkit, kept):
    write(storage="sqlite:orders.db")
    for path in {*FOLDER.iterdir()} - {*FOLDER.glob(kept), FOLDER / "snapshots"}:
        path.unlink()
    hint = refusal(raftkit, settings("n1.toml"))["hint"]
    assert "--storage URL" in hint
    assert "raftkit node rejoin" in hint
    if kept != "receipts":
        assert read(storage="sqlite:orders.db") == b"the value"


def test_a_new_node_gets_segments_beside_other_files(raftkit):
    file = settings("n1/raftkit.toml", 'data_dir = "."')
    for name in ("node.log", "uv.lock", "receipts.csv"):
        Path("n1", name).touch()
    assert {"key": "storage.url", "value": "segments:log", "source": "default"} in (
        raftkit.json("config", "check", file)["data"]["settings"]
    )
    write(config_file=file)
    assert read(config_file=file, storage="segments:log") == b"the value"


def test_a_backup_is_restored_into_the_folder_of_a_lost_log(raftkit, keeper):
    keeper.make("n1", snapshot=Path("saved").absolute())
    shutil.rmtree(FOLDER / "snapshots")
    for path in FOLDER.glob("raft.db*"):
        path.unlink()
    assert "raftkit snapshot restore" in refusal(raftkit, settings("n1.toml"))["hint"]
    restore = ("snapshot", "restore", "saved", "-c", "n1.toml", "--network", f"{NETWORK}/n1", "--yes")
    assert "--storage URL" in raftkit.json(*restore, code=9, endpoint=None)["error"]["hint"]
    raftkit.json(*restore, "--storage", "segments:log", endpoint=None)
    with open_raft(config_file="n1.toml") as raft:
        assert raft.kv_get("k0", timeout=30).value == b"v"


@pytest.mark.parametrize("restore", [("snapshot", "restore", "saved"), ("storage", "restore", "n1.backup")])
@pytest.mark.thorough(unless="restore0")
def test_no_restore_begins_a_log_in_the_folder_of_another(raftkit, keeper, restore):
    keeper.make("n1", snapshot=Path("saved").absolute())
    raftkit.json("storage", "backup", "n1.backup", "--id", "n1", endpoint=None)
    shutil.rmtree(FOLDER)
    write(storage="sqlite:orders.db")
    assert "move it away" in raftkit.json(*restore, "--id", "n1", "--yes", code=9, endpoint=None)["error"]["hint"]
    assert read(storage="sqlite:orders.db") == b"the value"
    FOLDER.rename("kept")
    raftkit.json(*restore, "--id", "n1", "--yes", endpoint=None)


def test_a_node_that_names_only_its_snapshots_finds_its_log_in_the_working_directory():
    file = settings("etc/n1.toml", more='[storage]\nsnapshots = "file:kept"')
    for storage in (None, "sqlite:raft.db"):
        with pytest.raises(ConfigError, match="names no data_dir"):
            read(config_file=file, storage=storage)
    write(config_file=file, storage="sqlite:raft.db", data_dir=".")
    assert read(config_file=file) == b"the value"


def test_a_node_whose_storage_keeps_the_snapshots_needs_no_folder():
    class Plugin:
        @hookimpl
        def raftkit_register_storage(self, registry):
            registry.add("disk", lambda *_: MemoryLogStorage(disk), snapshots=lambda *_: MemorySnapshotStorage(disk))

    disk = MemoryDisk("n1")
    options = {"config_file": settings("etc/n1.toml"), "storage": "disk:n1", "plugins": [Plugin()]}
    write(**options)
    assert read(**options) == b"the value"


# --- the data folder --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("more", ["", '[storage]\nurl = "sqlite:n1.db"'])
def test_a_file_elsewhere_gets_no_new_default_folder_but_keeps_the_one_that_it_has(raftkit, more):
    file = settings("etc/n1.toml", more=more)
    assert "absolute path in [node] data_dir" in refusal(raftkit, file, check_warns=True)["hint"]
    write(config_file=file, data_dir=FOLDER)
    assert read(config_file=file) == b"the value"
    raftkit.json("config", "check", file)


def test_a_file_in_the_working_directory_gets_the_default_folder(raftkit, monkeypatch):
    file = Path(settings("etc/n1.toml")).absolute()
    monkeypatch.chdir("etc")
    write(config_file=file)
    monkeypatch.chdir("..")
    refusal(raftkit, str(file), check_warns=True)


@pytest.mark.parametrize("path", ["${DATA}/n1", "/srv/$USER"])
def test_no_folder_is_named_after_a_variable(raftkit, path):
    file = settings("n1.toml", f'data_dir = "{path}"')
    assert "--data-dir PATH" in refusal(raftkit, file)["hint"]
    write(config_file=file, data_dir="given")


def test_a_folder_that_is_named_after_a_variable_stays_in_use():
    write(data_dir="${DATA}/n1")
    assert read(config_file=settings("n1.toml", 'data_dir = "${DATA}/n1"')) == b"the value"


@pytest.mark.parametrize("node", ["", 'data_dir = "${DATA}"'])
def test_a_node_whose_log_is_elsewhere_starts_without_its_folder(node, tmp_path):
    file = settings("etc/n1.toml", node, f'[storage]\nurl = "sqlite://{tmp_path}/n1.db"')
    write(config_file=file, data_dir="of a former container")
    assert read(config_file=file) == b"the value"


# --- the state machine ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("node", [("--id", "n1"), ("-c", "n1.toml")])
def test_verify_reads_kv_db_unless_another_state_machine_is_named(raftkit, node):
    settings("n1.toml")
    write(state_machine="sqlite-kv")
    raftkit.json("storage", "verify", *node)
    database = FOLDER / "kv.db"
    database.write_bytes(database.read_bytes().replace(b"the value", b"the valve"))
    assert "kv.db" in raftkit.json("storage", "verify", *node, code=10)["error"]["message"]
    raftkit.json("storage", "verify", *node, "--state-machine", "kv")


def test_scrub_rewrites_kv_db(raftkit):
    async def delete():
        async with open_raft("n1", network=NETWORK, state_machine="sqlite-kv") as raft:
            await raft.initialize(["n1"])
            await raft.kv_put("key", b"the secret" * 2000, timeout=30)
            index = (await raft.kv_delete("key")).revision
            raft.trigger().snapshot()
            await raft.wait(30).metrics(lambda now: now.snapshot is not None and now.snapshot.index >= index)
            return index

    said = raftkit("storage", "scrub", str(asyncio.run(delete())), "--id", "n1").stdout
    assert "log, snapshots and state machine" in said
    assert not [path for path in FOLDER.rglob("*") if path.is_file() and b"the secret" in path.read_bytes()]


def test_scrub_has_a_way_past_a_kv_db_that_the_node_has_given_up(raftkit):
    async def go_on_in_memory():
        async with open_raft("n1", network=NETWORK) as raft:
            index = (await raft.kv_delete("key", timeout=30)).revision
            raft.trigger().snapshot()
            await raft.wait(30).metrics(lambda now: now.snapshot is not None and now.snapshot.index >= index)
            return index

    write(state_machine="sqlite-kv")
    scrub = ("storage", "scrub", str(asyncio.run(go_on_in_memory())), "--id", "n1")
    said = " ".join(raftkit(*scrub).stderr.split())
    assert "kv.db is taken for the file of sqlite-kv" in said
    assert "move its old file away" in said
    (FOLDER / "kv.db").rename("old.db")
    raftkit.json(*scrub)


@pytest.mark.thorough
def test_a_node_without_its_durable_state_machine_is_told_to_name_it(keeper):
    keeper.make_durable("n1")
    with pytest.raises(StoreLostWrites) as refused:
        read()
    assert refused.value.hint.startswith("if it has run with sqlite-kv")
    with open_raft("n1", network=NETWORK, state_machine="sqlite-kv") as raft:
        assert raft.kv_get("k59", timeout=30).value == b"v"
