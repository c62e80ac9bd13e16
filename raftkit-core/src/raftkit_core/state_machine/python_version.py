"""The minor version of Python, on which the results of the application's commands may depend."""

import sys

from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.types.kv import KV_MACHINE

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"


def python_of_commands(machine: RaftStateMachine, level: int) -> str:
    """Return this version of Python if every node runs the application's commands at ``level``; else ""."""
    is_on_leader = isinstance(machine, EffectMachine) and level >= machine.leader_runs_from
    return "" if is_on_leader or machine.name == KV_MACHINE else PYTHON
