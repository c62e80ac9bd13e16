"""Makes the state machine class for a replicated class."""

from collections.abc import Callable
from functools import cache
from math import inf
from typing import Any, TypeAlias

from raftkit_core.errors import ConfigError
from raftkit_core.replicated.base import Replicated
from raftkit_core.replicated.editing.stored_types import stored_types_of
from raftkit_core.replicated.leader.machine import LeaderMachine
from raftkit_core.replicated.lost_types import check_annotations
from raftkit_core.replicated.running.codec import CallCodec, LeaderCallCodec
from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.state_machine.interface import RaftStateMachine


@cache
def machine_type(kind: Any) -> type[ReplicatedMachine]:
    """The state machine of a replicated class. Raises: ConfigError if the class has no command, or a type that cannot
    be restored."""
    schema = kind.__raftkit__
    if getattr(kind, "__parameters__", ()):  # no subclass or holder has given them values
        check_annotations(kind, schema.declared_types(), free=())
    if schema.has_default_run_on:  # any other class was checked when it was defined
        try:
            stored_types_of(schema)
        except ConfigError as error:
            error.hint = f'{error.hint}; if {kind.__name__} has data from 0.1.23 or earlier, add run_on="all" instead'
            raise
    is_on_leader = schema.leader_runs_from is not None
    found: type[ReplicatedMachine] = type(
        kind.__name__,
        (LeaderMachine if is_on_leader else ReplicatedMachine,),
        {
            "__module__": kind.__module__,
            "schema": schema,
            "name": schema.name,
            "command_type": schema.command_type,
            "query_type": schema.query_type,
            "result_type": schema.result_type,
            "state_type": schema.state_type,
            "codec": (LeaderCallCodec if is_on_leader else CallCodec)(schema),
            "leader_runs_from": schema.leader_runs_from or inf,
            "code_hash": schema.code_hash,
            "untyped_spellings": tuple(schema.untyped_spellings),
            "new_in": schema.new_in,
            "oldest_level": schema.oldest_level,
        },
    )
    return found


MachineChoice: TypeAlias = Callable[[], RaftStateMachine] | type[Replicated]
"""A factory for a node's state machine: a class or function, or a replicated class."""


def machine_maker(machine: MachineChoice) -> Callable[[], RaftStateMachine]:
    """Return a state machine factory: ``machine`` itself, or the one generated for a replicated class."""
    if isinstance(machine, type) and issubclass(machine, Replicated):
        return machine_type(machine)  # type: ignore[arg-type]  # a class is hashable
    return machine  # type: ignore[return-value]
