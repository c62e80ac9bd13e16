"""A node that names no storage opens the log of its folder."""

import asyncio
import shutil

import pytest
from click.testing import CliRunner

from raftkit_cli.main import cli
from raftkit_core import open_raft
from raftkit_core.errors import ConfigError, StorageCorrupt, UnknownScheme

pytestmark = pytest.mark.slow


def opened(folder, **options):
    return open_raft("n1", network="memory:omitted", data_dir=folder, **options)


async def write(folder, **options):
    async with opened(folder, **options) as raft:
        await raft.initialize(["n1"])
        await raft.kv_put("key", b"value", timeout=30)


async def read(folder, **options):
    async with opened(folder, **options) as raft:
        assert not raft.is_pristine
        return (await raft.kv_get("key", timeout=30)).value


async def raftkit(folder, *words):
    done = await asyncio.to_thread(CliRunner().invoke, cli, [*words, "--id", "n1", "--data-dir", str(folder), "--yes"])
    assert done.exit_code == 0, done.output


async def test_an_empty_folder_gets_segments(tmp_path):
    (tmp_path / "lost+found").mkdir()
    (tmp_path / ".gitkeep").touch()
    await write(tmp_path)
    assert await read(tmp_path, storage="segments:log") == b"value"


async def test_commands_fill_an_empty_folder_with_segments(tmp_path):
    await write(tmp_path / "old", storage="sqlite:raft.db")
    await raftkit(tmp_path / "old", "storage", "backup", str(tmp_path / "backup"))
    await raftkit(tmp_path / "new", "storage", "restore", str(tmp_path / "backup"))
    assert (tmp_path / "new/log/manifest").exists()


async def test_without_sqlite_no_new_log_begins_beside_a_database(tmp_path):
    (file := tmp_path / "without.toml").write_text('[plugins]\ndisable = ["sqlite"]\n')
    await write(tmp_path / "n1", storage="sqlite:raft.db")
    with pytest.raises(UnknownScheme, match="sqlite"):
        await read(tmp_path / "n1", config_file=file)


@pytest.mark.parametrize("storage", ["segments:log", "sqlite:raft.db", "segments:a%20%3Fb", "segments://{}/disk"])
@pytest.mark.thorough(unless="segments:a%20%3Fb")
async def test_nodes_and_commands_find_the_log_of_the_folder(storage, tmp_path):
    await write(tmp_path / "n1", storage=storage.format(tmp_path))
    assert await read(tmp_path / "n1") == b"value"
    await raftkit(tmp_path / "n1", "storage", "verify")


@pytest.mark.parametrize(("old", "new"), [("sqlite:raft.db", "segments:log"), ("segments:log", "sqlite:raft.db")])
@pytest.mark.thorough(unless=r"sqlite:raft\.db-segments:log")
async def test_a_moved_log_is_found_beside_its_retired_copy(old, new, tmp_path):
    await write(tmp_path, storage=old)
    await raftkit(tmp_path, "storage", "migrate", "--from", old, "--to", new)
    assert await read(tmp_path) == b"value"


async def test_no_empty_log_begins_beside_one_that_is_not_found(tmp_path):
    await write(tmp_path, storage="sqlite:n1.db")
    before = set(tmp_path.rglob("*"))
    with pytest.raises(ConfigError, match="no storage is named"):
        await read(tmp_path)
    assert set(tmp_path.rglob("*")) == before


async def test_a_lost_log_is_noticed(tmp_path):
    await write(tmp_path)
    shutil.rmtree(tmp_path / "log")
    with pytest.raises(StorageCorrupt, match="was here"):
        await read(tmp_path)


async def test_a_log_without_its_marker_is_found(tmp_path):
    await write(tmp_path)
    next(tmp_path.glob("segments-*")).unlink()
    assert await read(tmp_path) == b"value"
