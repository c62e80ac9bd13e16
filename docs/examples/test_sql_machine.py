"""The conformance kit on the SQL machine."""

import sqlite3

from sql_rules import Execute, Select, Statement

from raftkit_core.testing import StateMachineConformance

TABLE = Statement("CREATE TABLE IF NOT EXISTS stock (item TEXT UNIQUE, count INTEGER CHECK (count >= 0), note)")


def add(item, count, note=None):
    upsert = "ON CONFLICT (item) DO UPDATE SET count = count + ?2 RETURNING rowid, count"
    return Statement(f"INSERT INTO stock VALUES (?1, abs(?2), ?3) {upsert}", [item, count, note])


class TestSql(StateMachineConformance):
    url = "import:sql_machine:make"
    python_files = True

    def commands(self, count):
        kinds = (
            lambda n: add(f"item {n}", n, b"\xff"),
            lambda n: add("bolt", n % 7 - 4),
            lambda n: Statement(
                "INSERT OR ROLLBACK INTO stock VALUES (?, 1, 0.1)", [f"item {n - 2 * (n in (18, 50))}"]
            ),
            lambda n: Statement("DELETE FROM stock WHERE rowid = ?", [n // 4]),
        )
        return [Execute([TABLE, kinds[n % 4](n)]) for n in range(count)]

    def refusal(self):
        return [Execute([TABLE, add("bolt", 1)])], Execute([add("nut", 1), add("bolt", -5)])

    def large_commands(self):
        return [Execute([TABLE, add(letter, 1, letter * 300_000)]) for letter in "abcdefgh"]

    def queries(self):
        return [Select("SELECT count(*) FROM sqlite_master WHERE name = 'stock'")]

    async def store_exists(self, opener):
        return any(self.folder.iterdir())

    async def make_next_write_fail(self, machine):
        """Fail at the next statement of the machine itself. The kit checks that later writes are refused too."""
        verdicts = iter([sqlite3.SQLITE_DENY])
        machine._writer.set_authorizer(lambda *_: next(verdicts, sqlite3.SQLITE_OK))
