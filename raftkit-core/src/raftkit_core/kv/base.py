"""Base class of the memory, SQLite and Redis machines for ``kv/1``."""

from __future__ import annotations

from typing import Any

from raftkit_core.kv.rules import commands_in
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.types.kv import KV_MACHINE, Delete


class KvMachineBase(RaftStateMachine):
    """Base class of ``kv/1`` machines.

    A subclass that overrides ``apply`` receives no transactions unless it sets ``new_in = KV_NEW_IN``, which declares
    that it supports them. This is a precaution: its ``apply`` may expect every command to have a ``key``, and a
    transaction would then stop all nodes.
    """

    name = KV_MACHINE

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        nearest = next(vars(base) for base in cls.__mro__ if vars(base).keys() & {"apply", "new_in"})
        if "new_in" not in nearest:
            cls.new_in = {}

    def frees_space(self, command: Any) -> bool:
        return all(isinstance(each, Delete) for each in commands_in(command))


__all__ = ["KvMachineBase"]
