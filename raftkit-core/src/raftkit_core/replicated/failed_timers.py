"""The methods with which an operator sees, retries and drops failed timers. Each class whose commands run on the
leader gets them, unless it uses their names."""

from itertools import islice
from typing import Any

import msgspec

from raftkit_core.replicated.attributes import Scope
from raftkit_core.replicated.context import annotated_names, since_system_level
from raftkit_core.replicated.methods import MarkedMethod
from raftkit_core.replicated.tracking.timers import MAX_LISTED_FAILURES
from raftkit_core.system.machine import EFFECTS_LEVEL


class FailedTimer(msgspec.Struct, frozen=True):
    """A timer whose command has failed. It is tried again at the cluster time ``due_ms``; if that is 0, only after
    ``retry_timers``."""

    id: int
    method: str
    failure: str
    due_ms: int


def failed_timers(self: Any) -> list[FailedTimer]:
    """List the first 1,000 timers whose commands have hit a bug, or could not be run."""
    failed = islice(vars(self)["_raftkit"].machine.timers.failed.values(), MAX_LISTED_FAILURES)
    return [
        FailedTimer(each.number, each.method, each.failure, 0 if each.is_parked else each.due_ms) for each in failed
    ]


def drop_timer(self: Any, id: int) -> bool:
    """Remove the failed timer with this id without running its command. Returns whether there was one."""
    return bool(vars(self)["_raftkit"].machine.drop_timer(id))


def retry_timers(self: Any, method: str | None = None, *, limit: int | None = None) -> int:
    """Run the failed timers again, or only those of one method. Returns how many are now due.

    They run in the order in which they were scheduled. With ``limit``, it takes as many of those as fit into one
    command.
    Raises: ValueError without it, for more than 10,000 timers or 4 MiB.
    """
    return int(vars(self)["_raftkit"].machine.retry_timers(method, limit))


def _command(function: Any) -> MarkedMethod:
    return MarkedMethod(since_system_level(EFFECTS_LEVEL)(function), is_query=False, frees_space=True, is_supplied=True)


METHODS = {
    "failed_timers": MarkedMethod(failed_timers, is_query=True, is_supplied=True),
    "drop_timer": _command(drop_timer),
    "retry_timers": _command(retry_timers),
}
METHODS["retry_timers"].is_in_layout = False


def add_methods(cls: type, *, are_inherited: bool) -> dict[str, MarkedMethod]:
    """Give ``cls`` those of the methods whose names it does not use, and return them."""
    taken = {name for each in cls.__mro__ for name in annotated_names(each)}
    added = {name: method for name, method in METHODS.items() if name not in taken and not hasattr(cls, name)}
    for name, method in added.items():
        setattr(cls, name, method if are_inherited else _NotInherited(cls, method))
    return added


class _NotInherited:
    """A method that ``owner`` has only as a whole state machine: not as a base, and not as a part."""

    def __init__(self, owner: type[Any], method: MarkedMethod) -> None:
        self._owner = owner
        self._method = method

    def __get__(self, instance: object, owner: type) -> Any:
        if owner is self._owner and not isinstance(getattr(instance, "_raftkit", None), Scope):
            return self._method.__get__(instance)
        return getattr(super(self._owner, owner if instance is None else instance), self._method.__name__)
