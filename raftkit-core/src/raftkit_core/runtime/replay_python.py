"""Keeps a node from replaying the application's commands on another minor version of Python than has applied them.

The same code can compute other results there; ``sum`` rounds differently from 3.12 on, for example. The store's
identity records the version. Stores of 0.1.24 and earlier have none, so they cannot be checked.
"""

import logging
from contextlib import aclosing
from zlib import crc32

from raftkit_core.errors import ReplayDiffers
from raftkit_core.runtime.stored_commands import commands_to_replay
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.state_machine.python_version import PYTHON, python_of_commands
from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
from raftkit_core.types.identity import StoreIdentity

log = logging.getLogger("raftkit.runtime")


def ran_on_other_python(identity: StoreIdentity, machine: RaftStateMachine) -> bool:
    """Whether replaying the log of this store would run the application's code on another Python than before."""
    if not identity.python or identity.python == PYTHON:
        return False
    stored = (identity.levels or {}).get(machine.name)
    return bool(python_of_commands(machine, 1 if stored is None else stored.level))


async def check_python(
    identity: StoreIdentity,
    storage: RaftLogStorage,
    snapshots: RaftSnapshotStorage,
    machine: RaftStateMachine,
    accepted: str,
) -> None:
    """``accepted`` is the setting ``accept_replay``. Raises: ReplayDiffers, StorageError."""
    if not ran_on_other_python(identity, machine):
        return
    async with aclosing(commands_to_replay(identity, storage, snapshots, machine)) as commands:
        if (first := await anext(commands, None)) is None:
            return
    problem = (
        f"{machine.name} has run on Python {identity.python}, and this is {PYTHON}, on which replaying its commands"
        f" from entry {first[0]} on can give other results than were acknowledged"
    )
    # The value names this store and this change of Python, so it accepts no other.
    acceptance = f"code-{crc32(f'{identity.store_id} {identity.python} {PYTHON}'.encode()):08x}"
    if accepted != acceptance:
        raise ReplayDiffers(
            f"{problem}; nothing was changed",
            hint=f"start this node on Python {identity.python} again, and run raftkit cluster prepare-edit, which"
            f" builds a snapshot on each node; then stop all nodes, and start them on Python {PYTHON}. Or, if the"
            f" commands compute the same on both, replay them with the setting accept_replay={acceptance}",
        )
    log.warning("%s; accept_replay allows it", problem)
