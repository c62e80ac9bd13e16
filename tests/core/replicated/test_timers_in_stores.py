"""Timers and the work on a stopped node's store: backup, restore, and skipping an entry that crashes the node."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from click.testing import CliRunner

from core.replicated.reminders import Reminders
from raftkit_cli.main import cli
from raftkit_core import command, open_raft
from raftkit_core.errors import Fatal

pytestmark = pytest.mark.slow


class Fragile(Reminders):
    @command
    def ring(self, name: str) -> None:
        if name == "crash":
            raise MemoryError
        super().ring(name)


@asynccontextmanager
async def running(folder):
    options = {"storage": "sqlite:raft.db", "network": f"memory:{folder.parent.name}", "data_dir": folder}
    async with open_raft("n1", state_machine=Fragile, **options) as raft:
        if raft.is_pristine:
            await raft.initialize(["n1"])
        yield Fragile(raft, timeout=30)


async def raftkit(*arguments):
    arguments = ["--yes", *map(str, arguments), "--state-machine", f"import:{__name__}:Fragile"]
    done = await asyncio.to_thread(CliRunner().invoke, cli, arguments)
    assert done.exit_code == 0, done.output


async def storage(folder, *arguments):
    await raftkit("storage", *arguments, "--id", "n1", "--data-dir", folder)


@pytest.mark.thorough
async def test_a_restored_cluster_has_the_timers_of_the_backup_and_gives_no_id_again(tmp_path):
    async with running(tmp_path / "old") as app:
        due_ms = await app.remind("later", 3_600_000)
    await storage(tmp_path / "old", "backup", tmp_path / "backup")
    async with running(tmp_path / "old") as app:
        given = await app.ids(1000)
    await storage(tmp_path / "new", "restore", tmp_path / "backup", "--storage", "sqlite:raft.db")
    await raftkit("recover", f"n1={tmp_path / 'new'}")
    async with running(tmp_path / "new") as app:
        assert await app.due("later") == due_ms
        assert await app.ids(1) > given[-1:]
        await app.remind("soon", 1)
        assert await app.names().until(timeout=30) == ["soon"]


async def test_skipping_the_entry_of_a_timer_that_crashes_the_node_drops_that_timer(tmp_path):
    async def run_until_the_crash():
        async with running(tmp_path / "n1") as app:
            if await app.due("crash") is None:
                await app.remind("later", 3_600_000)
                await app.remind("crash", 100)
            await app.names().until(timeout=30)

    for _ in range(2):
        with pytest.raises(Fatal) as stopped:
            await run_until_the_crash()
    await storage(tmp_path / "n1", "skip", stopped.value.hint.split()[-1])
    async with running(tmp_path / "n1") as app:
        assert (await app.due("crash"), await app.due("later") is None) == (None, False)
        await app.remind("soon", 1)
        assert await app.names().until(timeout=30) == ["soon"]
