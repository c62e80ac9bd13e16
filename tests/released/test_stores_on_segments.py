"""The folders that stopped and killed nodes of 0.1.15 and later have left on the segment log open whole.
``write_stores_on_segments.py`` has written them."""

import json

import msgspec
import pytest
from click.testing import CliRunner
from old_version import releases_since
from write_stores_on_segments import NAMES, content, later, options, unpack, write_once
from write_stores_with_leases import CONFIG, MovableClock, running, snapshot

from raftkit_cli.main import cli

pytestmark = pytest.mark.slow

HELD = msgspec.structs.replace(CONFIG, hold_levels=True)
KILLED = [name for name in NAMES if name.endswith("killed")]


@pytest.fixture(params=releases_since("0.1.15"))
def said(request, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTKIT_CONFIG_DIR", str(tmp_path / "config"))
    return unpack(request.param, name, tmp_path)


def raftkit(*words):
    done = CliRunner().invoke(cli, ["--json", "--yes", *words])
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)["data"]


async def check(name, place, said):
    async with running(name, place, config=HELD, storage=None) as raft:
        status = await raft.status(digest=True)
        assert status.digest == said["digest"]
        assert not status.diverged
        for session, index in said["sessions"]:
            assert await write_once(name, raft, session) == index, "written a second time"
        assert await content(name, raft) == said["content"]


@pytest.mark.parametrize("name", NAMES)
async def test_a_node_starts_with_all_its_data(name, said, tmp_path):
    await check(name, tmp_path, said)


@pytest.mark.parametrize("name", KILLED)
async def test_the_log_alone_gives_the_same_state(name, said, tmp_path):
    (tmp_path / name / "n1/snapshots/current.snapshot").unlink()
    await check(name, tmp_path, said)


@pytest.mark.parametrize("name", NAMES)
async def test_timers_and_leases_go_on_after_a_new_snapshot(name, said, tmp_path):
    async with running(name, tmp_path) as raft:
        await snapshot(raft)
    async with running(name, tmp_path, clock=(clock := MovableClock())) as raft:
        assert await later(name, raft, clock) == said["later"]


@pytest.mark.parametrize("name", NAMES)
def test_every_entry_is_read_as_it_was_written(name, said):
    found = raftkit("storage", "verify", *options(name, f"{name}/n1"))
    for part in ("identity", "log", "entries", "entry_bytes", "log_sha256", "snapshot"):
        assert found[part] == said["verified"][part], part


@pytest.mark.parametrize("name", KILLED)
def test_a_backup_is_restored_whole(name, said):
    raftkit("storage", "restore", f"{name}.backup", *options(name, "restored"))
    found = raftkit("storage", "verify", *options(name, "restored"))
    for part in ("entries", "log_sha256", "snapshot"):
        assert found[part] == said["verified"][part], part
