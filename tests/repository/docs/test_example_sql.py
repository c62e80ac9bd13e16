"""The replicated SQL in ``docs/examples`` refuses what would make nodes differ, and its snapshots lose nothing."""

import asyncio
import importlib
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftkit_core.clock import SystemClock
from raftkit_core.errors import CommandRejected
from raftkit_core.testing.conformance.machine_case import batch_of, meta_at
from raftkit_core.testing.run_kit import run_kit, summary
from raftkit_core.types.adapter import AdapterContext

EXAMPLES = Path(__file__).resolve().parents[3] / "docs" / "examples"


@pytest.fixture
def example(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setenv("PYTHONPATH", str(EXAMPLES))  # for the processes that the kit kills
    yield importlib.import_module("sql_machine")
    for name in ("sql_machine", "sql_rules", "test_sql_machine"):
        sys.modules.pop(name, None)


@pytest.fixture
def opened(example, tmp_path):
    @asynccontextmanager
    async def opened(node="n1"):
        context = AdapterContext(node, clock=SystemClock(), data_dir=tmp_path / node)
        machine = example.make(context)
        await machine.open(context)
        try:
            yield machine
        finally:
            await machine.close()

    return opened


async def run(machine, *texts):
    """Apply one batch with a command for each text."""
    rules = sys.modules["sql_rules"]
    return await machine.apply(batch_of(1, [rules.Execute([rules.Statement(text)]) for text in texts]))


async def select(machine, text):
    return (await machine.query(sys.modules["sql_rules"].Select(text))).rows


def check_kit(only):
    results = run_kit(importlib.import_module("test_sql_machine").TestSql, only=only)
    assert [f"{result.name}: {result.text}" for result in results if result.outcome == "failed"] == []
    assert sum(result.outcome == "passed" for result in results) >= 5, summary(results)


@pytest.mark.slow
@pytest.mark.thorough
def test_some_quick_cases_of_the_kit_pass(example):
    quick = ("test_m2_a_refusal", "test_m2_a_batch", "test_m2_entries", "test_m2_there", "test_m4_a_restored")
    check_kit(lambda name: name.startswith(quick))


@pytest.mark.process
@pytest.mark.timeout(600)  # each case has a limit of its own
def test_the_whole_kit_passes(example):
    check_kit(lambda name: True)


SCHEMA = (
    "CREATE TABLE t (a UNIQUE)",
    "INSERT INTO t VALUES (1)",
    "CREATE TABLE stamped (a, at DEFAULT CURRENT_TIMESTAMP)",
    "CREATE TABLE drawn (a, id DEFAULT (random()))",
    "CREATE VIEW peek AS SELECT * FROM raft_state",
    "CREATE TRIGGER stop AFTER INSERT ON t WHEN new.a = 'stop' BEGIN SELECT RAISE(ROLLBACK, 'stopped'); END",
    "CREATE TRIGGER meddle AFTER INSERT ON drawn WHEN 0 BEGIN SELECT 1; END",
)
REFUSED = {
    "INSERT INTO t VALUES (random())": "random()",
    "INSERT INTO t VALUES (datetime('n' || 'ow'))": "datetime()",
    "INSERT INTO t VALUES (last_insert_rowid())": "last_insert_rowid()",
    "INSERT INTO t VALUES (total_changes())": "total_changes()",
    "INSERT INTO t VALUES (sqlite_version())": "sqlite_version()",
    "INSERT INTO stamped (a) VALUES (1)": "current_timestamp()",
    "INSERT INTO drawn (a) VALUES (1)": "random()",
    "INSERT INTO t (rowid, a) VALUES (9223372036854775807, 9)": "used up",
    "INSERT INTO t SELECT rootpage FROM sqlite_master": "differs between nodes",
    "CREATE TABLE copy AS SELECT rootpage FROM sqlite_master": "differs between nodes",
    "INSERT INTO t SELECT file FROM pragma_database_list": "differs between nodes",
    "CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT)": "AUTOINCREMENT",
    "ALTER TABLE t ADD COLUMN _ROWID_": "_rowid_",
    "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n FROM r) SELECT count(*) FROM r": "never end",
    "INSERT OR ROLLBACK INTO t VALUES (1)": "UNIQUE",
    "INSERT OR FAIL INTO t VALUES (7), (1)": "UNIQUE",
    "INSERT INTO t VALUES ('stop')": "stopped",
    "INSERT INTO t VALUES (8); COMMIT": "one statement",
    "INSERT INTO t VALUES (?)": "bindings",
    "INSERT INTO t VALUES (zeroblob(1e8))": "too big",
    "SELECT zeroblob(300000) UNION ALL SELECT zeroblob(300001)": "LIMIT",
    "SELECT CAST(x'ff' AS TEXT)": "UTF-8",
    "SELECT '\x00'": "null character",
    "VACUUM": "transaction",
    **dict.fromkeys(["DELETE FROM RAFT_STATE", "DROP TABLE raft_records", "SELECT * FROM peek"], "private"),
    **dict.fromkeys(["ALTER TABLE raft_state RENAME TO mine", "CREATE INDEX i ON raft_records (value)"], "private"),
    "CREATE TRIGGER spy AFTER UPDATE ON raft_state BEGIN SELECT 1; END": "private",
    **dict.fromkeys(["COMMIT", "ROLLBACK", "RELEASE command", "SAVEPOINT s", "PRAGMA foreign_keys = ON"], "only the"),
    **dict.fromkeys(["ATTACH ':memory:' AS other", "ANALYZE t", "CREATE TEMP TABLE x (a)"], "only the"),
    **dict.fromkeys(["CREATE TABLE temp.x (a)", "CREATE VIRTUAL TABLE v USING fts5(a)"], "only the"),
}


@pytest.mark.slow
async def test_a_refused_statement_changes_nothing_and_spares_the_commands_beside_it(opened):
    async with opened() as machine:
        assert not [result for result in await run(machine, *SCHEMA) if isinstance(result, Exception)]
        digest = await machine.digest()
        for text, reason in REFUSED.items():
            _, refusal, after = await run(machine, "INSERT INTO t VALUES (2)", text, "DELETE FROM t WHERE a = 2")
            assert isinstance(refusal, CommandRejected), text
            assert reason.lower() in refusal.message.lower(), text
            assert after[0].changed == 1, text
            assert await machine.digest() == digest, text


async def test_a_restored_node_goes_on_exactly_like_the_others(opened):
    before = (
        'CREATE TABLE "odd ""name" (a, twice AS (a * 2) STORED, "rowid" TEXT, at DEFAULT (cluster_time_ms()))',
        "CREATE TABLE keyed (a, b, PRIMARY KEY (b DESC, a)) WITHOUT ROWID",
        "CREATE TABLE log (id INTEGER PRIMARY KEY, what, at CHECK (at = cluster_time_ms()))",
        "CREATE TRIGGER z AFTER INSERT ON keyed BEGIN INSERT INTO log (what, at) VALUES ('z', cluster_time_ms()); END",
        "CREATE TRIGGER a AFTER INSERT ON keyed BEGIN INSERT INTO log (what, at) VALUES ('a', cluster_time_ms()); END",
        "INSERT INTO keyed VALUES (1, 2), (2, 1)",
        """INSERT INTO "odd ""name" (a) VALUES (1), (0.1), (x'00ff'), (CAST(x'ff0061' AS TEXT)), ('1'), (1e999)""",
        'DELETE FROM "odd ""name" WHERE a = 1',
        "INSERT INTO log (what, at) SELECT value, cluster_time_ms() FROM json_each('[1, 2]')",
        "CREATE INDEX by_what ON log (what)",
        "CREATE VIEW whats AS SELECT what FROM log",
        'ALTER TABLE "odd ""name" ADD COLUMN extra DEFAULT 5 CHECK (extra > 0)',
        "ALTER TABLE keyed RENAME COLUMN a TO c",
        "CREATE TABLE gone AS SELECT * FROM keyed",
        "DROP TABLE gone",
    )
    after = (
        "INSERT INTO keyed VALUES (3, 3)",
        "SELECT * FROM log",
        "SELECT * FROM whats",
        "SELECT value FROM json_each('[1]')",
        'SELECT _rowid_, typeof(a), hex(a), twice, at FROM "odd ""name"',
    )
    async with opened() as machine, opened("n2") as other:
        assert not [result for result in await run(machine, *before) if isinstance(result, Exception)]
        await run(other, "CREATE TABLE log (old)", "CREATE VIEW whats AS SELECT 1")
        await other.restore_all(meta_at(20), machine.snapshot(), {})
        results = await run(machine, *after)
        assert [row[:2] for row in results[-1][0].rows] == [
            [2, "real"],
            [3, "blob"],
            [4, "text"],
            [5, "text"],
            [6, "real"],
        ]
        assert await run(other, *after) == results
        assert await other.digest() == await machine.digest()


async def test_a_query_only_reads_and_ends_in_time(opened, example, monkeypatch):
    async with opened() as machine:
        await run(machine, "CREATE TABLE t (a)", "INSERT INTO t VALUES (1)")
        assert await select(machine, "SELECT a, date('now') > '2000' FROM t") == [[1, 1]]
        for text in ("DELETE FROM t", "PRAGMA query_only = OFF", "ATTACH 'x' AS x", "SELECT * FROM raft_records"):
            with pytest.raises(CommandRejected, match=r"only read|private"):
                await select(machine, text)
        monkeypatch.setattr(example, "QUERY_SECONDS", 0)
        with pytest.raises(CommandRejected, match="interrupted"):
            await select(machine, "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n FROM r) SELECT count(*) FROM r")


@pytest.mark.slow
async def test_queries_shorten_a_long_wal_file_once_no_snapshot_needs_it(example, opened, monkeypatch):
    monkeypatch.setattr(example, "WAL_BYTES", 100_000)
    async with opened() as machine:
        await run(machine, "CREATE TABLE t (id INTEGER PRIMARY KEY, data BLOB)")
        reading = machine.snapshot()
        await run(machine, "INSERT INTO t VALUES (1, zeroblob(500000))")
        assert await select(machine, "SELECT count(*) FROM t") == [[1]]
        assert machine._wal.stat().st_size > 500_000
        reading.close()
        assert await asyncio.gather(*(select(machine, "SELECT count(*) FROM t") for _ in range(5))) == [[[1]]] * 5
        assert machine._wal.stat().st_size == 0
