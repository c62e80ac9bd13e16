"""Buffers that grow up to a bound. Each is made tiny, so that the first round fills it.

A buffer that is missing here looks like a leak. So whoever adds one has to name its bound.
"""

from raftkit_core.kv import watch
from raftkit_core.recipes import work_queue
from raftkit_core.replicated.leader import working_state
from raftkit_core.replicated.tracking import timers
from raftkit_core.requests import sessions
from raftkit_core.runtime import disk_speed, events, lock_waiters, peers, state_machine_worker, stats
from raftkit_core.services.classes.leader_runs import slow_methods
from raftkit_core.storage.segments import store
from raftkit_core.system import autopilot, levels, outcomes
from raftkit_http.client import exchange, known_cluster

BOUNDS = [
    (autopilot, "BARRED_KEPT", 2),
    (disk_speed, "SAMPLES", 2),
    (events.EventLog.__init__, "__defaults__", (4,)),
    (exchange, "POOL_IDLE_SECONDS", 0.4),
    (known_cluster, "ADDRESSES_MAX", 5),
    (levels, "HEARD_KEPT", -100),
    (lock_waiters, "CHANGES_KEPT", 4),
    (outcomes, "HISTORY_ENTRIES", 16),
    (peers, "METHODS_KEPT", 2),
    (sessions, "OPENINGS_KEPT", 4),
    (slow_methods, "QUICK_RUNS", 2),  # after so many, a method runs in the event loop
    (state_machine_worker, "WAITS_KEPT", 1),
    (stats, "UNCOUNTED_MAX", 2),
    (store, "LEADERS_KEPT", 2),
    (timers, "_SHARDS", 2),
    (watch.ChangeRing.__init__, "__kwdefaults__", watch.ChangeRing.__init__.__kwdefaults__ | {"max_entries": 4}),
    (work_queue, "MAX_WITHDRAWN", 2),
    (working_state, "KEPT_ITEMS", 2),
]


def shrink_bounded_buffers():
    for owner, name, bound in BOUNDS:
        assert hasattr(owner, name), f"{owner.__name__} has no {name} any more"
        setattr(owner, name, bound)
