"""raftkit-core: a Raft engine, its asyncio runtime, plugin hooks and a test kit.

The names below are the public surface. They are resolved on first use (PEP 562), so that a plugin module which only
needs ``hookimpl`` imports only pluggy, not the rest of raftkit.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from raftkit_core._moved import MOVED
from raftkit_core.util.moved import keep_importable

if TYPE_CHECKING:
    from raftkit_core import errors, recipes, testing
    from raftkit_core.config import Config, ReadPolicy, SnapshotPolicy
    from raftkit_core.node.blocking import SyncRaft
    from raftkit_core.node.open import open_raft
    from raftkit_core.node.opening import OpeningRaft
    from raftkit_core.node.raft import Raft
    from raftkit_core.plugins.hookspecs import hookimpl
    from raftkit_core.plugins.manager import load_plugins
    from raftkit_core.replicated.base import Replicated
    from raftkit_core.replicated.methods import command, query
    from raftkit_core.replicated.parts import Part
    from raftkit_core.replicated.procedures import procedure
    from raftkit_core.services.leadership import LeadershipTerm
    from raftkit_core.types.autopilot import AutopilotPolicy
    from raftkit_core.types.condition import WriteCondition
    from raftkit_core.types.log_id import LogId
    from raftkit_core.types.membership import (
        AddNodes,
        AddVoterIds,
        AddVoters,
        ChangeMembers,
        Membership,
        Node,
        RemoveNodes,
        RemoveVoters,
        ReplaceAllNodes,
        ReplaceAllVoters,
        SetNodes,
    )
    from raftkit_core.types.metrics import ServerState
    from raftkit_core.types.vote import LeaderId, Vote

    __version__: str

keep_importable(MOVED)

__all__ = [
    "AddNodes",
    "AddVoterIds",
    "AddVoters",
    "AutopilotPolicy",
    "ChangeMembers",
    "Config",
    "LeaderId",
    "LeadershipTerm",
    "LogId",
    "Membership",
    "Node",
    "OpeningRaft",
    "Part",
    "Raft",
    "ReadPolicy",
    "RemoveNodes",
    "RemoveVoters",
    "ReplaceAllNodes",
    "ReplaceAllVoters",
    "Replicated",
    "ServerState",
    "SetNodes",
    "SnapshotPolicy",
    "SyncRaft",
    "Vote",
    "WriteCondition",
    "__version__",
    "command",
    "errors",
    "hookimpl",
    "load_plugins",
    "open_raft",
    "procedure",
    "query",
    "recipes",
    "testing",
]

_HOMES = {
    "AddNodes": "types.membership",
    "AddVoterIds": "types.membership",
    "AddVoters": "types.membership",
    "AutopilotPolicy": "types.autopilot",
    "ChangeMembers": "types.membership",
    "Config": "config",
    "LeaderId": "types.vote",
    "LeadershipTerm": "services.leadership",
    "LogId": "types.log_id",
    "Membership": "types.membership",
    "Node": "types.membership",
    "OpeningRaft": "node.opening",
    "Part": "replicated.parts",
    "Raft": "node.raft",
    "ReadPolicy": "config",
    "RemoveNodes": "types.membership",
    "RemoveVoters": "types.membership",
    "ReplaceAllNodes": "types.membership",
    "ReplaceAllVoters": "types.membership",
    "Replicated": "replicated.base",
    "ServerState": "types.metrics",
    "SetNodes": "types.membership",
    "SnapshotPolicy": "config",
    "SyncRaft": "node.blocking",
    "Vote": "types.vote",
    "WriteCondition": "types.condition",
    "command": "replicated.methods",
    "hookimpl": "plugins.hookspecs",
    "load_plugins": "plugins.manager",
    "open_raft": "node.open",
    "procedure": "replicated.procedures",
    "query": "replicated.methods",
}

_MODULES = ("errors", "recipes", "testing")


def __getattr__(name: str) -> object:
    if name == "__version__":
        from importlib.metadata import version

        value: object = version("raftkit-core")
    elif name in _MODULES:
        return import_module(f"{__name__}.{name}")  # the import system sets the attribute
    elif name in _HOMES:
        value = getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
