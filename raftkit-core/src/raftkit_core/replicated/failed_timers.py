"""The methods with which an operator sees, retries and drops failed timers. Each class with ``run_on="leader"`` gets
them, unless it uses their names."""

from __future__ import annotations

from itertools import islice
from typing import Any

import msgspec

from raftkit_core.replicated.context import since_system_level
from raftkit_core.replicated.methods import MarkedMethod
from raftkit_core.system.machine import EFFECTS_LEVEL

LISTED_MAX = 1000


class FailedTimer(msgspec.Struct, frozen=True):
    """A timer whose command has failed. It is tried again at the cluster time ``due_ms``; if that is 0, only after
    ``retry_timers``."""

    id: int
    method: str
    failure: str
    due_ms: int


def failed_timers(self: Any) -> list[FailedTimer]:
    """List the timers whose commands have hit a bug, or could not be run."""
    failed = islice(vars(self)["_raftkit"].machine.timers.failed.values(), LISTED_MAX)
    return [
        FailedTimer(each.number, each.method, each.failure, 0 if each.is_parked else each.due_ms) for each in failed
    ]


def drop_timer(self: Any, id: int) -> bool:
    """Remove the failed timer with this id without running its command. Returns whether there was one."""
    return bool(vars(self)["_raftkit"].machine.drop_timer(id))


def retry_timers(self: Any, method: str | None = None) -> int:
    """Run the failed timers again, or only those of one method. Returns how many are now due.

    They run in the order in which they were scheduled. If their arguments exceed 4 MiB, call this again.
    """
    return int(vars(self)["_raftkit"].machine.retry_timers(method))


METHODS = {
    "failed_timers": MarkedMethod(failed_timers, is_query=True),
    "drop_timer": MarkedMethod(since_system_level(EFFECTS_LEVEL)(drop_timer), is_query=False, frees_space=True),
    "retry_timers": MarkedMethod(since_system_level(EFFECTS_LEVEL)(retry_timers), is_query=False, frees_space=True),
}
METHODS["retry_timers"].is_in_layout = False
