"""``NamedQueues`` keeps its promises under kills, partitions and pauses, and each rule of its model finds a mutant."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace
from seeding import seeds

from raftkit_core import Config
from raftkit_core.recipes import NamedQueues
from raftkit_core.replicated.machine import machine_maker
from suites.client_simulation import scenes
from suites.client_simulation.plan import COMPACTING, FAULTS, SLOW_TIMING, Plan
from suites.client_simulation.queue_model import RULES
from suites.client_simulation.rules import Violation
from suites.client_simulation.run import judge, play
from suites.client_simulation.workloads import queues

pytestmark = pytest.mark.slow

COVERAGE = Counter({"deliveries": 20, "further attempts": 2, "ordered jobs": 5, "jobs accounted for": 20})


class QueuePlan:
    has_segments, has_keys, gateway_workloads = True, False, ()
    balanced_share, retrying_share = Plan.balanced_share, 0.5
    pauses = (0, 1), (2, 8), (2, 8)
    workloads = (
        *[queues.producer] * 2,
        *[queues.worker] * 5,
        queues.rare_producer,
        queues.patient_worker,
        queues.reviver,
    )
    machines = (machine_maker(queues.Depot),) * 4
    quiet_seconds = 20
    coverage = ()
    ending = staticmethod(queues.list_what_is_left)

    def __init__(self, seed, only=None):
        random = Random(f"{seed}/plan")
        self.seed = seed
        self.config = Config(**SLOW_TIMING, **(COMPACTING if random.random() < 0.5 else {}))
        self.scenes = only or random.sample([scenes.crash, scenes.partition, *random.choices(FAULTS, k=2)], 4)


def judged(plan):
    history = play(plan, on_channels=plan.seed % 2 == 1)
    violations, covered = judge(history)
    for rule in RULES:
        try:
            covered.update(rule(history))
        except Violation as violation:
            violations[rule.__name__] = str(violation)
    return violations, covered


@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.thorough
def test_producers_and_workers_agree_with_the_model(seed):
    violations, covered = judged(QueuePlan(seed))
    assert not violations, "\n".join(violations.values())
    assert not COVERAGE - covered


def _forget_the_job(self, job_id, delay, offer=NamedQueues._offer):
    self._jobs.pop(job_id) if job_id % 5 == 0 else offer(self, job_id, delay)


def _newest_first(self, queue, after=None, ready_in=NamedQueues._ready_in):
    return reversed(list(ready_in(self, queue, after)))


def _stay_ready(self, first):
    self._jobs[first.id] = replace(self._jobs[first.id], attempts=1)


MUTANTS = {
    "a_delivery_is_what_was_put": ("_offer", lambda self, job_id, _: self._make_ready(job_id).result()),
    "a_job_has_one_worker_and_ends_once": ("_begin_attempt", _stay_ready),
    "a_key_has_one_job": ("_job_with_key", lambda *_: None),
    "jobs_are_delivered_in_order": ("_ready_in", _newest_first),
    "a_ready_job_reaches_a_waiting_worker": ("_remove_waiter", lambda *_: False),
    "no_job_is_lost": ("_offer", _forget_the_job),
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", [rule.__name__ for rule in RULES])
def test_each_rule_finds_a_mutant(name, monkeypatch):
    monkeypatch.setattr(NamedQueues, *MUTANTS[name])
    assert name in judged(QueuePlan(0, [scenes.crash, scenes.partition]))[0]
