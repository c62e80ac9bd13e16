"""Replaces ``accounts.py`` in the generated state machine, so that tests of keys run on its ``machine.py``."""

from raftkit_core.types.kv import Delete, Get, KeyValue, WriteResult

SCHEMA = ["CREATE TABLE IF NOT EXISTS keys (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID"]
Row = tuple[str, bytes]


def execute(db, command):
    if isinstance(command, Delete):
        db.execute("DELETE FROM keys WHERE key = ?", (command.key,))
    else:
        load(db, [(command.key, command.value)])
    return WriteResult(1)


def answer(db, query):
    found = [KeyValue(key=key, value=value, revision=1) for key, value in dump(db)]
    if isinstance(query, Get):
        return next((each for each in found if each.key == query.key), None)
    return [each for each in found if each.key.startswith(query.prefix)]


def dump(db):
    return db.execute("SELECT key, value FROM keys ORDER BY key")


def clear(db):
    db.execute("DELETE FROM keys")


def load(db, rows):
    db.executemany("REPLACE INTO keys VALUES (?, ?)", rows)
