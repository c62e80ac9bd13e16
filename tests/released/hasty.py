"""State machines whose nodes raise raftkit's own levels a second after an upgrade, instead of a minute."""

from kitchen import Kitchen
from mail_order import Shop

from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.services import level_raising
from raftkit_sqlite.kv_machine import SqliteKvStateMachine

__all__ = ["DurableKv", "Kitchen", "KvStateMachine", "Shop"]

assert level_raising.SETTLING_SECONDS > 1
level_raising.SETTLING_SECONDS = 1.0


class DurableKv(SqliteKvStateMachine):
    def __init__(self) -> None:
        super().__init__("kv.db")
