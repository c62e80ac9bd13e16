"""What a seed chooses: the state machine, the settings, the users and the scenes; and what its run must cover."""

import asyncio
from collections import Counter
from random import Random

from raftkit_core import Config
from raftkit_core.config import LogsSinceLast
from raftkit_core.replicated.machine import machine_maker
from suites.client_simulation import deploys, operations, scenes
from suites.client_simulation.machines import HangingKv, Workshop
from suites.client_simulation.rules.availability import SETTLING_SECONDS
from suites.client_simulation.rules.watches import DELIVERY_SECONDS
from suites.client_simulation.shop import NEWEST_BODY, Release
from suites.client_simulation.workloads import (
    feed,
    keys,
    leases,
    ledger,
    limits,
    locks,
    orders,
    recipes,
    timers,
    watches,
)

FAULTS = [
    scenes.crash,
    scenes.lose_quorum,
    scenes.partition,
    scenes.cut_off_users,
    scenes.break_connections,
    scenes.pause,
    scenes.pause_users,
    scenes.hang_disk,
    scenes.rolling_restart,
    scenes.transfer_leader,
    scenes.two_at_once,
]
QUIET_PERIODS = [scenes.quiet, scenes.deposed_leader_returns]
OPERATIONS = [
    *[operations.rebuild] * 2,
    operations.restore,
    operations.recover,
    operations.replace_member,
    operations.replace_data,
]
EXPENSIVE_LIMITS = [limits.keys_of_a_deletion, limits.bytes_of_a_deletion, limits.keys_of_a_lease]

USERS = [ledger.ledger, ledger.ledger_in_sessions, locks.locks, locks.locks, locks.locks, limits.lock_limits]
USERS_OF_KEYS = [
    keys.registers,
    keys.registers,
    keys.transactions,
    keys.pages,
    watches.watch_everything,
    watches.watch_an_area,
    leases.renew_leases,
    leases.abandon_leases,
    leases.put_with_ttl,
    limits.key_limits,
]
USERS_OF_THE_GATEWAY = [keys.registers, keys.pages, ledger.ledger, watches.watch_everything, leases.abandon_leases]
USERS_OF_THE_CLASS = [
    ledger.ledger,
    timers.alarms,
    timers.alarms,
    timers.deadlines,
    timers.deadlines_while_quiet,
    recipes.claims,
    recipes.claims,
    recipes.jobs,
    recipes.jobs,
    limits.timer_limits,
    ledger.lengths,
]
USERS_OF_THE_SHOP = [orders.orders, orders.orders_in_sessions, orders.books_of_each_node]
OCCASIONAL_USERS_OF_THE_SHOP = [timers.alarms, timers.deadlines, recipes.claims, recipes.jobs, locks.locks]
DEPLOYS = [
    deploys.edit_methods,
    deploys.edit_methods_over_bad_connections,
    *[deploys.add_types] * 3,
    deploys.add_types_and_go_back,
]

COVERAGE = {
    "acknowledged entries": 50,
    "entries in sessions": 10,
    "ordered calls": 50,
    "calls without a fault": 1,
    "successive holders": 5,
    "requests at limits": 2,
    "ids": 5,
}
COVERAGE_OF_KEYS = {
    "register operations": 50,
    "watched revisions": 200,
    "reads compared with a watch": 20,
    "pages compared with a watch": 1,
    "changes delivered in time": 50,
    "watches at the gateway": 1,
    "ranges": 20,
    "fenced writes": 3,
    "ends of leases": 5,
    "expired leases": 5,
    "steadily renewed leases": 1,
}
COVERAGE_OF_THE_CLASS = {
    "readings of the time": 10,
    "timers": 2,
    "waits for the time": 3,
    "counts of firings": 2,
    "successive owners": 1,
    "acknowledged jobs": 2,
}
COVERAGE_OF_THE_SHOP = {
    "receipts compared with the books": 3,
    "entries in sessions": 1,
    "balanced books": 5,
    "successive runs": 3,
    "closed books": 3,
}

SLOW_TIMING = {
    "heartbeat_interval_ms": 500,
    "leader_lease_ms": 1000,
    "election_timeout_min_ms": 1000,
    "election_timeout_max_ms": 2000,
}
"""With fewer heartbeats, longer quiet periods cost no more processor time."""
COMPACTING = {"snapshot_policy": LogsSinceLast(100), "max_in_snapshot_log_to_keep": 10, "purge_batch_size": 10}


def plan_of(seed):
    """Of any four seeds in a row, two have the recommended set-up, one has keys, and one a class on every node."""
    return LeaderPlan(seed) if seed % 4 < 2 else Plan(seed)


class Plan:
    """Even seeds run the key-value machine, odd ones a replicated class."""

    has_segments = False
    balanced_share = 0.4
    """The share of users whose only endpoint is the balancer."""
    retrying_share = 0.0
    """The share of users whose client has ``retry_writes``. The command line raises it for fresh seeds."""
    pauses = (0, 1), (2, 8), (2, 8)
    """The shortest and the longest time before a scene."""

    def __init__(self, seed):
        random = Random(f"{seed}/plan")
        self.seed = seed
        self.has_keys = seed % 2 == 0
        is_slow = random.random() < 0.8
        self.quiet_seconds = random.uniform(60, 200) if is_slow else 60
        self.config = Config(**(SLOW_TIMING if is_slow else {}), **(COMPACTING if random.random() < 0.5 else {}))
        self.machines = [HangingKv if self.has_keys else machine_maker(Workshop)] * 4
        self.expensive_limit = random.choice(EXPENSIVE_LIMITS) if random.random() < 0.2 else None
        self.workloads = USERS + (USERS_OF_KEYS if self.has_keys else USERS_OF_THE_CLASS)
        self.gateway_workloads = USERS_OF_THE_GATEWAY if self.has_keys else []
        self.scenes = [
            *random.choices(FAULTS + [scenes.hang_machine] * 2 * self.has_keys, k=4),
            *random.choices(OPERATIONS, k=random.choice([1, 1, 2])),
            random.choice(QUIET_PERIODS),
        ]
        random.shuffle(self.scenes)
        self.scenes += [operations.take_over_address] * (random.random() < 0.4)

    async def ending(self, world):
        await asyncio.sleep(SETTLING_SECONDS + 3)
        world.set_busy(False)
        await asyncio.sleep(DELIVERY_SECONDS + 1)

    @property
    def coverage(self):
        """The least number of times that the rules must yield each label."""
        needed = Counter(COVERAGE | (COVERAGE_OF_KEYS if self.has_keys else COVERAGE_OF_THE_CLASS))
        needed["ids of other clusters"] = int(operations.rebuild in self.scenes)
        needed["added learners"] = self.scenes.count(operations.replace_member)
        needed["visits"] = self.scenes.count(operations.take_over_address)
        return needed

    def __str__(self):
        return f"{'keys' if self.has_keys else 'class'}: {', '.join(scene.__name__ for scene in self.scenes)}"


class LeaderPlan:
    """The recommended set-up: a class whose commands run on the leader, on the segment log. Each node has other
    methods. Every eighth seed begins with commands that run on every node, and switches. ``only`` replaces the scenes.
    """

    has_segments, balanced_share = True, Plan.balanced_share
    retrying_share = Plan.retrying_share
    has_keys, gateway_workloads = False, ()
    pauses = (0, 1), (1, 3)
    ending = staticmethod(deploys.close_the_books)

    def __init__(self, seed, only=None):
        random = Random(f"{seed}/plan")
        self.seed = seed
        self.quiet_seconds = 20
        self.coverage = Counter(COVERAGE_OF_THE_SHOP)
        self.config = Config(
            **(SLOW_TIMING if random.random() < 0.95 else {}),
            **(COMPACTING if random.random() < 0.5 else {}),
            max_uncommitted_bytes=deploys.UNCOMMITTED_BYTES,
        )
        self.machines = [Release("leader", 0, body) for body in random.sample([1, 2, NEWEST_BODY], 3) + [1]]  # noqa: RUF005
        self.workloads = USERS_OF_THE_SHOP + random.sample(OCCASIONAL_USERS_OF_THE_SHOP, 2 * (only is None))
        self.workloads += [feed.mirror] * (only is None)
        rare = [*OPERATIONS, *[deploys.overload, deploys.diverged_node_is_elected] * 2, scenes.deposed_leader_returns]
        faults = [*FAULTS, deploys.busy_leader_falls, deploys.each_node_leads, deploys.sessions_retry_and_close]
        self.scenes = [random.choice(DEPLOYS), random.choice(faults), random.choice(faults + rare + DEPLOYS)]
        random.shuffle(self.scenes)
        if only is not None:
            self.scenes = only
        elif seed % 8 == 0:
            self.machines = [Release("everywhere")] * 4
            rebuilt = {operations.rebuild: deploys.rebuild_with_one_release}
            self.scenes = [deploys.switch, *(rebuilt.get(scene, scene) for scene in self.scenes[1:])]

    def __str__(self):
        return f"leader: {', '.join(scene.__name__ for scene in self.scenes)}"


class LeasePlan:
    """A quarter of an hour with few calls, in which leases of some minutes meet faults."""

    has_segments, has_keys = False, True
    balanced_share, retrying_share = Plan.balanced_share, Plan.retrying_share
    pauses = (1, 40), (150, 400), (150, 400)
    workloads = (leases.abandon_long_leases,) * 2
    gateway_workloads = (leases.abandon_long_leases,)
    machines = (HangingKv,) * 4
    quiet_seconds = 100

    def __init__(self, seed):
        random = Random(f"{seed}/plan")
        self.seed = seed
        self.coverage = Counter({"long leases that have outlived a fault": 1})
        compacting = COMPACTING | {"snapshot_policy": LogsSinceLast(20)}
        self.config = Config(**SLOW_TIMING, **(compacting if random.random() < 0.5 else {}))
        usual = [scenes.transfer_leader, scenes.crash, scenes.lose_quorum, scenes.pause, scenes.partition]
        rare = [scenes.deposed_leader_returns, scenes.hang_machine, scenes.hang_disk, scenes.rolling_restart]
        rare += [operations.restore, operations.recover, operations.replace_member]
        self.scenes = [*random.choices(usual, k=3), random.choice(rare)]
        random.shuffle(self.scenes)

    async def ending(self, world):
        await asyncio.sleep(300)

    def __str__(self):
        return f"long leases: {', '.join(scene.__name__ for scene in self.scenes)}"
