"""Faults that raftkit once had. Each is planted again, to show that the simulation finds it.

``planted_seeds.json`` has some seeds for each. A change of the code or of the plans may change what a seed does; if
none finds its fault any more, choose new ones with ``--record``.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

import raftkit_http.client.watch
from client_simulation import operations, scenes
from client_simulation.plan import Plan
from client_simulation.run import run
from raftkit_core.engine.log_times import LogTimes
from raftkit_core.services.leases import LeaseService
from raftkit_core.services.watched_queries import WatchedQueries
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.keys import LeaseStatus

SEEDS_FILE = Path(__file__).with_name("planted_seeds.json")


@dataclass
class PlantedFault:
    patch: tuple[object, str, object]
    """The arguments of ``setattr`` that plant it."""
    rule: str
    """The rule that must find it."""
    can_occur: Callable[[Plan], bool]


async def _wait_without_asking_for_the_time(self, watched):
    await self._core.worker.wait_applied(watched.next_index)


async def _renew_only_after_the_wait(self, operation, timeout):
    timers = (await self._term_with(operation.lease, timeout)).timers
    timers.renew(operation.lease, self._host.now())
    return LeaseStatus(operation.lease, timers.ttl_ms(operation.lease), timers.ttl_ms(operation.lease))


PLANTED = {
    "watch_takes_only_128_changes": PlantedFault(
        (raftkit_http.client.watch, "MAX_CHANGES_AT_ONCE", 128),
        "watches_are_never_silent",
        lambda plan: plan.has_keys and plan.expensive_limit is None,
    ),
    "until_hangs_after_a_failover": PlantedFault(
        (WatchedQueries, "reached", _wait_without_asking_for_the_time),
        "waits_are_never_silent",
        lambda plan: not plan.has_keys and plan.scenes[0] is scenes.quiet,
    ),
    "discarded_entry_keeps_its_time": PlantedFault(
        (LogTimes, "truncate", lambda self, since: None),
        "timers_are_never_early",
        lambda plan: not plan.has_keys and scenes.deposed_leader_returns in plan.scenes,
    ),
    "rebuilt_cluster_reuses_lease_ids": PlantedFault(
        (SystemMachine, "choose_id_base", lambda self, membership: None),
        "ids_are_issued_once",
        lambda plan: plan.has_keys and operations.rebuild in plan.scenes[2:-2],
    ),
    "lease_expires_while_the_machine_hangs": PlantedFault(
        (LeaseService, "keep", _renew_only_after_the_wait),
        "renewed_leases_survive",
        lambda plan: plan.scenes[:2] == [scenes.hang_machine] * 2,
    ),
}


def run_planted(name, seed, *, is_verbose=False):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*PLANTED[name].patch)
        return run(Plan(seed), is_verbose=is_verbose)


def finds(name, seed):
    return PLANTED[name].rule in run_planted(name, seed).violations


def recorded_seeds():
    return json.loads(SEEDS_FILE.read_text())
