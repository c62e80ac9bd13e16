"""A class whose commands run on the leader, in a node's folder: replays, backups, and the command line."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from click.testing import CliRunner
from tills import ProcessEnds, Till, allow_crashes

from raftkit_cli.main import cli
from raftkit_core import Config, Node, SnapshotPolicy, command, open_raft
from raftkit_core.errors import Fatal, OutcomeUnknown
from raftkit_core.replicated.leader.machine import LeaderMachine
from raftkit_core.testing.ports import free_ports

pytestmark = pytest.mark.slow

REPLAYING = Config(snapshot_policy=SnapshotPolicy.Never())


class Edited(Till):
    notes: list[str]

    @command
    def issue(self, prefix: str = "edited") -> str:
        self.notes.append(prefix)
        self.tickets.append(prefix)
        return prefix

    @command
    def crash_soon(self) -> None:
        self.after(ms=10).crash()

    @command
    def crash(self) -> None:
        raise ProcessEnds


@asynccontextmanager
async def running(folder, kind, **options):
    options = {"storage": "sqlite:raft.db", "network": f"memory:{folder.parent.name}", "data_dir": folder} | options
    async with open_raft("n1", state_machine=kind, **options) as raft:
        if raft.is_pristine:
            await raft.initialize({"n1": Node(options["network"])} if "http" in options["network"] else ["n1"])
        yield raft


async def raftkit(*arguments):
    done = await asyncio.to_thread(CliRunner().invoke, cli, ["--yes", *map(str, arguments)])
    assert done.exit_code == 0, done.output
    return done.stdout


async def test_edited_methods_and_added_types_replay_the_log_without_an_alarm(tmp_path):
    async with running(tmp_path / "n1", Till, config=REPLAYING) as raft:
        first = await Till(raft).issue()
    for count in (1, 2):
        async with running(tmp_path / "n1", Edited, config=REPLAYING) as raft:
            await Edited(raft).issue()
            assert await Edited(raft).issued() == [first, *["edited"] * count]
            assert (raft.metrics().value.snapshot, raft._services.member.alarms) == (None, [])


@pytest.mark.parametrize("config", [Config(), REPLAYING], ids=["snapshot", "log"])
@pytest.mark.thorough(unless="log")
async def test_a_restored_backup_runs_under_a_later_release(tmp_path, config):
    machine = "--state-machine", f"import:{__name__}:Edited"
    async with running(tmp_path / "old", Till, config=config) as raft:
        first = await Till(raft).issue()
    await raftkit("storage", "backup", tmp_path / "backup", "--id", "n1", "--data-dir", tmp_path / "old", *machine)
    new = "--id", "n1", "--data-dir", tmp_path / "new", "--storage", "sqlite:raft.db"
    await raftkit("storage", "restore", tmp_path / "backup", *new, *machine)
    await raftkit("recover", f"n1={tmp_path / 'new'}", *machine)
    async with running(tmp_path / "new", Edited) as raft:
        await Edited(raft).issue()
        assert await Edited(raft).issued() == [first, "edited"]


@pytest.mark.thorough
async def test_an_effect_that_cannot_be_applied_can_be_skipped(tmp_path, monkeypatch):
    apply = LeaderMachine._apply_batch

    def apply_or_fail(machine, batch):
        if any(b"poison" in entry.command for entry in batch.entries):
            raise MemoryError
        return apply(machine, batch)

    async def issue(prefix):
        async with running(tmp_path / "n1", Edited) as raft:
            await Edited(raft).issue(prefix)
            return await Edited(raft).issued()

    await issue("before")
    monkeypatch.setattr(LeaderMachine, "_apply_batch", apply_or_fail)
    with pytest.raises((Fatal, OutcomeUnknown)):
        await issue("poison")
    with pytest.raises(Fatal) as stopped:
        await issue("lost")
    store = "--id", "n1", "--data-dir", tmp_path / "n1", "--state-machine", f"import:{__name__}:Edited"
    await raftkit("storage", "skip", stopped.value.hint.split()[-1], *store)
    assert await issue("after") == ["before", "after"]


@pytest.mark.thorough
async def test_an_operator_drops_the_timer_that_has_ended_a_lone_node(tmp_path, monkeypatch):
    allow_crashes(monkeypatch)
    url = f"http://127.0.0.1:{free_ports(1)[0]}"

    async def run_until_the_crash(is_first):
        async with running(tmp_path / "n1", Edited, network=url) as raft:
            if is_first:
                await Edited(raft).crash_soon()
            await Edited(raft).sold().until(timeout=30)

    for is_first in True, False:
        with pytest.raises(Fatal):
            await run_until_the_crash(is_first)
    async with running(tmp_path / "n1", Edited, network=url) as raft:
        await Edited(raft).failed_timers().until(timeout=30)
        (timer,) = json.loads(await raftkit("-e", url, "call", "failed_timers"))
        assert timer["method"] == "crash"
        assert "1 timer has failed" in await raftkit("-e", url, "status")
        assert json.loads(await raftkit("-e", url, "call", "drop_timer", f"id={timer['id']}")) is True
        assert await Edited(raft).failed_timers() == []
        assert "cli" in await raftkit("-e", url, "call", "issue", "prefix=cli")
