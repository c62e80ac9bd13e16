"""Up to 0.1.23, every node ran a class that named no ``run_on``. Its data is refused untouched, and opens with either
line that the refusal gives."""

import asyncio
import json
import shutil
from pathlib import Path

import clean_commands
import pytest
from click.testing import CliRunner
from cloakroom import COATS, Cloakroom
from cloakroom_upgraded import Kept, Switched
from mixed_cluster import storage_of
from old_version import releases_since
from waiting import eventually

from raftkit_cli.main import cli
from raftkit_core import open_raft
from raftkit_core.errors import LevelMismatch

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]

HERE = Path(__file__).parent
RELEASES = [each for each in releases_since("0.1.13") if each not in releases_since("0.1.24")]
VERIFIED = "identity", "log", "entries", "log_sha256", "snapshot"
UNNAMED, KEPT, SWITCHED = (f"import:{each.__module__}:{each.__name__}" for each in (Cloakroom, Kept, Switched))


def raftkit(*words):
    done = CliRunner().invoke(cli, ["--json", "--yes", *map(str, words)])
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)["data"]


def write_store(python, version, folder, end):
    clean_commands.run(python, "cloakroom.py", folder, storage_of(version), end, cwd=HERE, seconds=120)
    return folder


def opened(kind, version, folder):
    return open_raft("n1", state_machine=kind, storage=storage_of(version), network="memory:cloakroom", data_dir=folder)


async def check_serves(kind, version, folder, coats, *, is_on_leader):
    """The node has the coats, takes one more, and has them all after a restart."""
    async with opened(kind, version, folder) as raft:
        assert await kind(raft, timeout=60).listed() == coats

        async def has_settled():
            return raft.machine.runs_on_leader == is_on_leader

        await eventually(has_settled)
        assert await kind(raft, timeout=60).leave("hat") == len(coats) + 1
    async with opened(kind, version, folder) as raft:
        assert await kind(raft, timeout=60).listed() == [*coats, "hat"]
        assert not (await raft.status()).diverged


async def check_refused(version, folder):
    with pytest.raises(LevelMismatch, match=r"cloakroom/1, but cloakroom\.Cloakroom") as refused:
        await opened(Cloakroom, version, folder)
    assert refused.value.hint.index('run_on="all"') < refused.value.hint.index('run_on="leader", since=2')


def stored(version, folder):
    """Opening a log tidies its files, so compare what they hold."""
    options = "--id", "n1", "--data-dir", folder, "--storage", storage_of(version), "--state-machine", KEPT
    found = raftkit("storage", "verify", *options)
    receipts = folder / "receipts"
    return [found[part] for part in VERIFIED], receipts.exists() and receipts.read_bytes()


@pytest.mark.parametrize("end", ["stopped", "killed", "compacted"])
@pytest.mark.parametrize("version", RELEASES)
async def test_a_store_is_refused_untouched_and_opens_with_either_line(version, end, old_python, tmp_path):
    folder = write_store(old_python, version, tmp_path / "kept", end)
    before = await asyncio.to_thread(stored, version, shutil.copytree(folder, tmp_path / "before"))
    await check_refused(version, folder)
    assert await asyncio.to_thread(stored, version, folder) == before
    if version == RELEASES[-1]:
        write_store(old_python, version, folder, "unchanged")
    shutil.copytree(folder, tmp_path / "switched")
    await check_serves(Kept, version, folder, COATS, is_on_leader=False)
    await check_serves(Switched, version, tmp_path / "switched", COATS, is_on_leader=True)


@pytest.mark.parametrize("version", RELEASES)
def test_backups_open(version, old_python, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTKIT_CONFIG_DIR", str(tmp_path / "config"))
    folder = write_store(old_python, version, tmp_path / "old", "killed")
    snapshot, backup = folder / "snapshots/current.snapshot", tmp_path / "n1.backup"

    def store(name, machine):
        return "--id", "n1", "--data-dir", tmp_path / name, "--storage", storage_of(version), "--state-machine", machine

    words = (old_python, "-m", "raftkit_cli", "storage", "backup", backup, *store("old", UNNAMED))
    clean_commands.run(*words, cwd=tmp_path, seconds=120, PYTHONPATH=str(HERE))

    for kind, machine in (Cloakroom, UNNAMED), (Kept, KEPT), (Switched, SWITCHED):
        name = kind.__name__
        raftkit("snapshot", "restore", snapshot, *store(name, machine), "--network", "memory:cloakroom")
        asyncio.run(check_serves(kind, version, tmp_path / name, COATS[:5], is_on_leader=kind is not Kept))

    raftkit("storage", "restore", backup, *store("whole", UNNAMED))
    raftkit("recover", f"n1={tmp_path / 'whole'}", "--storage", storage_of(version), "--state-machine", KEPT)
    asyncio.run(check_refused(version, tmp_path / "whole"))
    asyncio.run(check_serves(Kept, version, tmp_path / "whole", COATS, is_on_leader=False))
