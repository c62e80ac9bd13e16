"""The key-value machines as a later release might have them: with one more level."""

from raftkit_core.kv.memory import KvStateMachine
from raftkit_sqlite.kv_machine import SqliteKvStateMachine

LEVEL = max(KvStateMachine.new_in) + 1


class MemoryKv(KvStateMachine):
    new_in = KvStateMachine.new_in | {LEVEL: []}


class DurableKv(SqliteKvStateMachine):
    new_in = MemoryKv.new_in

    def __init__(self):
        super().__init__("kv.db")
