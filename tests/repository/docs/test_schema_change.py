"""The scaffold of a state machine, and its next release from "Change the schema", in a rolling deploy."""

import asyncio
import importlib
import os
import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from in_folders import FAST, InFolders, in_folders
from waiting import eventually

from raftkit_cli.plugins.scaffold import check_name, render
from raftkit_core.admin.health import next_step, verdict
from raftkit_core.errors import ConfigError, LevelMismatch, LevelTooLow
from raftkit_core.testing import Simulation, check_upgrade

pytestmark = pytest.mark.slow

PAGE = Path(__file__).resolve().parents[3] / "docs/plugins/durable-state-machine.md"
FACTORY = """
def make(context):
    return LedgerMachine(context.data_dir / "ledger.db")
"""
TOO_EARLY = (
    "machine.py",
    "            if stored := ",
    "            accounts.migrate(db, 2)\n            if stored := ",
)
BY_LEVEL = (
    "machine.py",
    "RowSnapshot(accounts.dump(db)",
    "RowSnapshot([row[: self.cluster_level + 1] for row in accounts.dump(db)]",
)
"""A snapshot that depends on ``cluster_level``, and not on the table."""


def edits_of_the_page():
    for hunk in "".join(re.findall(r"```diff\n(.*?)```", PAGE.read_text(), re.DOTALL)).split("@@ ")[1:]:
        name, *lines = hunk.splitlines(keepends=True)
        yield (
            name.strip().partition(",")[0],
            *("".join(line[1:] for line in lines if line[0] != other) for other in "+-"),
        )


@pytest.fixture
def release(tmp_path, monkeypatch):
    """Return a function that installs the scaffold with some edits, and returns its module ``machine``."""

    def release(package, *edits):
        files = render("state-machine", check_name("ledger"))
        files = {Path(path).name: text for path, text in files.items() if path.startswith("src/")}
        for name, old, new in edits:
            assert files[name].count(old) == 1, old
            files[name] = files[name].replace(old, new)
        files["machine.py"] += f"from raftkit_ledger.commands import Deposit\n{FACTORY}"
        (tmp_path / package).mkdir()
        for name, text in files.items():
            (tmp_path / package / name).write_text(text.replace("raftkit_ledger", package))
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module(f"{package}.machine")

    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    yield release
    for name in [name for name in sys.modules if name.startswith("ledger_")]:
        del sys.modules[name]


def rows(cluster, node_id):
    with closing(sqlite3.connect(cluster.folder(node_id) / "ledger.db")) as db:
        return db.execute("SELECT * FROM accounts ORDER BY name").fetchall()


async def deploy(cluster, node_id, code):
    if node_id in cluster.rafts:
        await cluster.stop(node_id)
    return await cluster.start(node_id, options={"state_machine": code.make})


async def purge(cluster):
    for raft in cluster.rafts.values():
        await raft.read(id, timeout=30)
        index = raft.metrics().value.last_applied.index
        raft.trigger().purge_log(index)
        await eventually(lambda raft=raft, index=index: (at := raft.metrics().value.purged) and at.index >= index)


async def save(cluster, path):
    raft = await cluster.leader()
    await cluster.snapshot(raft)
    source = await raft.get_snapshot()
    path.write_bytes(b"".join([chunk async for chunk in source.open()]))
    await source.close()


async def offline(cluster, node_id, *words):
    node = ["--id", node_id, "--data-dir", cluster.folder(node_id), "--storage", "segments:log"]
    words = [*words, *node, "--state-machine", "import:ledger_new.machine:make", "--yes"]
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "raftkit_cli", *words)
    assert await process.wait() == 0


@pytest.mark.thorough
async def test_a_column_is_added_node_by_node_under_load(release, tmp_path):
    old, new = release("ledger_old"), release("ledger_new", *edits_of_the_page(), BY_LEVEL)
    deposits = 0

    async def under_load(node_id, code, steps):
        nonlocal deposits
        async with cluster.rafts[node_id].open_session(timeout=30) as session:
            running = asyncio.create_task(steps)
            while not running.done():
                deposits += 1
                assert await session.execute(code.Deposit("ann", 1), int, timeout=30) == deposits
            await running

    async def follow_by_snapshot(node_id, code):
        await cluster.stop(node_id)
        goal = deposits + 5
        await eventually(lambda: deposits > goal)
        await purge(cluster)
        raft = await deploy(cluster, node_id, code)
        await raft.read(id, timeout=30)
        assert raft._core.worker.has_installed

    async def has_level_2():
        return all(each.levels["ledger/1"].level == 2 for each in (await cluster.status()).reachable)

    async def all_but_the_last():
        await follow_by_snapshot("n2", new)
        await (await deploy(cluster, "n3", new)).read(id, timeout=30)
        await cluster.rafts["n2"].admin.transfer_leader("n2")
        await follow_by_snapshot("n3", old)  # a rollback, with a snapshot of the new code
        await (await deploy(cluster, "n3", new)).read(id, timeout=30)

    async def the_last():
        await deploy(cluster, "n1", new)
        await eventually(has_level_2)
        await follow_by_snapshot("n3", new)

    async def assert_rows(wanted):
        for raft in cluster.rafts.values():
            await raft.read(id, timeout=30)
            assert rows(cluster, raft.id) == wanted
            assert not [event for event in raft.events() if event.kind == "divergence"]

    async with in_folders(tmp_path / "live", state_machine=old.make) as cluster:
        await under_load("n1", old, all_but_the_last())
        with pytest.raises(LevelTooLow):
            await cluster.rafts["n2"].write(new.Deposit("bob", 1, "new"))
        await assert_rows([("ann", deposits)])
        await save(cluster, tmp_path / "before.snapshot")
        before = [("ann", deposits, "")]
        await under_load("n2", new, the_last())
        await cluster.rafts["n2"].write(new.Deposit("bob", 1, "new"), timeout=30)
        after = [("ann", deposits, ""), ("bob", 1, "new")]
        await assert_rows(after)
        await save(cluster, tmp_path / "after.snapshot")
        await purge(cluster)
        node_id = (await cluster.follower()).id
        with pytest.raises(LevelMismatch):
            await deploy(cluster, node_id, old)
    await offline(cluster, node_id, "storage", "backup", tmp_path / "store.backup")

    for file, wanted in ("before.snapshot", before), ("after.snapshot", after), ("store.backup", after):
        cluster = InFolders(tmp_path / f"from {file}", 3, settings=FAST, state_machine=new.make)
        kind = (
            ["storage", "restore"] if file == "store.backup" else ["snapshot", "restore", "--network", "memory:folders"]
        )
        await offline(cluster, node_id, *kind, tmp_path / file)
        with patch.object(new.accounts, "clear", wraps=new.accounts.clear) as loads:
            await cluster.start(node_id)
        try:
            assert loads.call_count == 1
            await eventually(lambda cluster=cluster, wanted=wanted: rows(cluster, node_id) == wanted)
        finally:
            await cluster.stop(node_id)


@pytest.mark.thorough
async def test_a_migration_in_open_is_explained_and_can_be_undone(release, tmp_path, caplog):
    old, early = release("ledger_old"), release("ledger_early", *edits_of_the_page(), TOO_EARLY)

    async def is_in(state):
        return verdict(await cluster.status())[0] == state

    async with in_folders(tmp_path, state_machine=old.make) as cluster:
        await cluster.rafts["n1"].write(old.Deposit("ann", 1), timeout=30)
        await deploy(cluster, "n3", early)
        await eventually(lambda: is_in("diverged"))
        status = await cluster.status()
        assert "different levels (n1 knows 1, n2 knows 1, n3 knows 2)" in verdict(status)[1]
        assert "Change the schema" in next_step(status)
        assert "Change the schema" in caplog.text
        await cluster.stop("n3")
        with closing(sqlite3.connect(cluster.folder("n3") / "ledger.db")) as db:
            db.executescript("ALTER TABLE accounts DROP COLUMN note; PRAGMA user_version = 0")
        await deploy(cluster, "n3", old)
        await eventually(lambda: is_in("healthy"))


@pytest.mark.thorough
async def test_a_snapshot_of_newer_code_is_not_called_damaged(release, tmp_path):
    old, early = release("ledger_old"), release("ledger_early", *edits_of_the_page(), TOO_EARLY)
    async with in_folders(tmp_path, 1, state_machine=early.make, hold_levels=True) as cluster:
        await cluster.rafts["n1"].write(early.Deposit("ann", 1), timeout=30)
        await cluster.snapshot(cluster.rafts["n1"])
        await cluster.stop("n1")
        (cluster.folder("n1") / "ledger.db").unlink()
        with pytest.raises(LevelMismatch, match="newer code has probably written it") as refused:
            await deploy(cluster, "n1", old)
        assert not re.search("damage|rejoin", f"{refused.value.message} {refused.value.hint}")
        await deploy(cluster, "n1", early)
        assert rows(cluster, "n1") == [("ann", 1, "")]


def test_check_upgrade_accepts_the_page(release):
    old, new = release("ledger_old"), release("ledger_new", *edits_of_the_page())
    check_upgrade(old.make, new.make, [old.Deposit("ann", 5)])


@pytest.mark.parametrize(
    ("mistake", "complaint"),
    [
        (TOO_EARLY, "keep the old form"),
        (("machine.py", "clear(db)\n        accounts.migrate(db, self.cluster_level)", "clear(db)"), "cannot restore"),
        (
            (
                "accounts.py",
                "    if version <",
                "    db.execute('UPDATE accounts SET balance = balance * ?', (level,))\n    if version <",
            ),
            "runs again",
        ),
    ],
)
@pytest.mark.thorough(unless="mistake0-keep the old form")
def test_check_upgrade_finds_a_wrong_migration(release, mistake, complaint):
    old, new = release("ledger_old"), release("ledger_new", *edits_of_the_page(), mistake)
    with pytest.raises(AssertionError, match=complaint):
        check_upgrade(old.make, new.make, [old.Deposit("ann", 5)])


@pytest.mark.virtual_time
async def test_the_simulator_says_that_it_cannot_run_a_durable_machine(release):
    with pytest.raises(ConfigError, match="cannot run a durable state machine"):
        Simulation(machine=release("ledger_old").make)
