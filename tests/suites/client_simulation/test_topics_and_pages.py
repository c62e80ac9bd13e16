"""Topics and the pages of an expiring dict under kills, partitions and restores."""

import asyncio
from collections import Counter
from random import Random

import pytest
from seeding import seeds

from raftkit_core import Config
from raftkit_core.recipes import Subscription, expiring_dict
from raftkit_core.replicated.machine import machine_maker
from suites.client_simulation import operations, scenes
from suites.client_simulation.plan import COMPACTING, FAULTS, SLOW_TIMING, Plan
from suites.client_simulation.run import run
from suites.client_simulation.workloads.topics import STALL_SECONDS, Newsroom, filer, publisher, subscriber

pytestmark = pytest.mark.slow

SEEDS = seeds(2)


class TopicPlan:
    has_segments, has_keys, gateway_workloads = False, False, ()
    balanced_share, retrying_share = Plan.balanced_share, 0.5
    pauses = (0, 1), (2, 8)
    workloads = (*[publisher] * 2, *[subscriber] * 5, filer)
    machines = (machine_maker(Newsroom),) * 4
    quiet_seconds = 20

    def __init__(self, seed, only=None):
        random = Random(f"{seed}/plan")
        self.seed = seed
        self.coverage = Counter({"delivered messages": 20, "listed permanent keys": 3, "subscribers that caught up": 1})
        self.config = Config(**SLOW_TIMING, **(COMPACTING if random.random() < 0.5 else {}))
        new_cluster = random.choice([operations.restore, operations.restore, operations.recover, operations.rebuild])
        self.scenes = only or random.sample([scenes.crash, scenes.partition, random.choice(FAULTS), new_cluster], 4)

    async def ending(self, world):
        await Plan.ending(self, world)
        await asyncio.sleep(STALL_SECONDS + 5)  # so that the subscribers that have stalled can catch up

    def __str__(self):
        return f"topics: {', '.join(scene.__name__ for scene in self.scenes)}"


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough
def test_subscribers_and_pages_keep_their_promises(seed):
    report = run(TopicPlan(seed), on_channels=seed % 2 == 1)
    assert not report.violations, str(report)


@pytest.mark.thorough
def test_a_subscription_of_a_client_outlasts_the_shutdown_of_its_last_node():
    report = run(TopicPlan(337901573), on_channels=True)
    assert not report.violations, str(report)


@pytest.mark.thorough
def test_a_recovery_may_keep_the_first_attempt_of_a_message_and_lose_its_retry():
    report = run(TopicPlan(833237501), on_channels=True)
    assert not report.violations, str(report)


def skip_a_message(monkeypatch):
    async def fetch(self):
        await original(self)
        if self._fetched and self._cursor % 7 == 0:
            self._fetched.popleft()

    original = Subscription._fetch
    monkeypatch.setattr(Subscription, "_fetch", fetch)
    return "subscribers_get_each_message_once_and_in_order"


def list_no_permanent_key(monkeypatch):
    monkeypatch.setattr(expiring_dict, "_NEVER_MS", 0)
    monkeypatch.setattr(expiring_dict, "_is_live", lambda cache, entry: cache.time_ms < entry.expires_ms)
    return "pages_have_the_keys_that_exist"


@pytest.mark.thorough
@pytest.mark.parametrize("plant", [skip_a_message, list_no_permanent_key])
def test_the_rules_find_a_mutant(plant, monkeypatch):
    rule = plant(monkeypatch)
    assert rule in run(TopicPlan(0, [scenes.crash])).violations
