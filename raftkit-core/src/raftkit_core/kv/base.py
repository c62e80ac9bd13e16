"""Base class of the memory, SQLite and Redis machines for ``kv/1``."""

from typing import Any

from raftkit_core.kv.rules import parts_of
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.types.keys import KV_LEVELS, KV_LEVELS_4, KV_LEVELS_5, RECORDS_LEVEL, Grant, Increment, PutRecord
from raftkit_core.types.kv import KV_MACHINE, KV_NEW_IN, CompareAndSet, Put

_SEE_LEVEL_3 = {"query", "query_in_steps", "snapshot", "restore", "restore_all"}
"""The methods besides ``apply`` that get new queries or a new format at level 3."""


class KvMachineBase(RaftStateMachine):
    """Base class of ``kv/1`` machines.

    A subclass that overrides ``apply`` stays at level 1 unless it sets ``new_in``: to ``KV_NEW_IN`` for transactions
    (level 2), to ``KV_LEVELS`` for leases and ranges too (level 3), or to ``KV_LEVELS_5``. This is a precaution: its
    ``apply`` may expect every command to have a ``key``, and a transaction would then stop all nodes. Likewise, a
    subclass that overrides how queries are answered or snapshots are written or read stays at level 2 unless it sets
    ``new_in``.
    """

    name = KV_MACHINE

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        overridden: set[str] = set()
        for base in cls.__mro__:
            if "new_in" in vars(base):
                break
            overridden |= vars(base).keys()
        if "apply" in overridden:
            cls.new_in = {}
        elif overridden & _SEE_LEVEL_3 and cls.new_in in (KV_LEVELS, KV_LEVELS_4, KV_LEVELS_5):
            cls.new_in = KV_NEW_IN

    def frees_space(self, command: Any) -> bool:
        return not any(
            isinstance(part, Put | CompareAndSet | PutRecord | Increment | Grant) for part in parts_of(command)
        )


def has_records(machine: RaftStateMachine) -> bool:
    """Whether ``machine`` supports raftkit's level 3 of ``kv/1``. Another machine may have a level 3 of its own."""
    return machine.name == KV_MACHINE and Grant in machine.new_in.get(RECORDS_LEVEL, ())


__all__ = ["KvMachineBase"]
