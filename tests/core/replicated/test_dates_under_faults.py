"""The model: while one wall clock at a time jumps or stands still, ``self.now`` stays with the others, and no timer
fires early. The simulator's other faults go on meanwhile. ``--seeds FIRST:COUNT`` runs other seeds."""

import asyncio
from contextlib import suppress
from math import inf
from random import Random

import pytest
from seeding import seeds

from core.replicated.trials import HOUR, YEAR, Trials
from raftkit_core.errors import RaftError
from raftkit_core.services.classes.dates import Dates
from raftkit_core.testing import Simulation

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SECONDS = 40
ERROR_SECONDS = 4
"""Clocks agree within two seconds, and one that stands still loses another before that is noticed. The date of a node
that is cut off also drifts with its monotonic clock."""
TIE_SECONDS = 15
"""If only two voters answer after all have restarted, and the log rules out neither clock, the earlier one wins.
So long may the date then be late: until that clock is corrected, and read again. It is never early."""
PROFILES = "network", "disk", "timers", "calm"
"""Those that leave the voters as they are, so that one clock is always a minority."""


class Clocks:
    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.random = Random(seed)
        self.true_date = cluster.clock_of("judge").wall
        self.errors = []
        self.tied_at = -inf
        self.tie_error = 0

    def watch_ties(self, monkeypatch):
        def median(dates, answers):
            offset = original(dates, answers)
            if dates._agreed is None and all(each.date is None for each in answers.values()):
                self.tied_at = self.true_date()
                self.tie_error = max(self.tie_error, self.tied_at - dates._clock.monotonic() - offset)
            return offset

        original = Dates._median
        monkeypatch.setattr(Dates, "_median", median)

    async def disturb(self):
        while True:
            node = self.random.choice([self.cluster.leader_now() or "n1", *self.cluster.ids])
            clock = self.cluster.clock_of(node)
            if self.random.random() < 0.3:
                clock._stop_wall()
            else:
                clock.set_wall(self.random.choice([-YEAR, -HOUR, -10, 10, HOUR, YEAR]))
            try:
                await asyncio.sleep(self.random.uniform(0.5, 10))
            finally:
                clock._correct_wall()
            await asyncio.sleep(self.random.uniform(0, 3))

    async def call(self, node):
        while True:
            await asyncio.sleep(self.random.uniform(0, 0.5))
            with suppress(RaftError, KeyError, TimeoutError):
                trials = Trials(self.cluster.raft(node), timeout=3)
                began = self.true_date()
                call = trials.date() if self.random.random() < 0.5 else trials.begin(HOUR / 2)
                date = await asyncio.wait_for(call, 9)
                late_seconds = 0 if began < self.tied_at + TIE_SECONDS else began - date
                self.errors.append(max(late_seconds, date - self.true_date()))


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.thorough(unless="^0$")
async def test_the_date_stays_with_the_majority(seed, monkeypatch):
    async with Simulation(seed, 5 if seed % 3 == 2 else 3, machine=Trials) as cluster:
        await Trials(cluster, timeout=30).begin(HOUR / 2)
        await cluster.run_for(2)
        clocks = Clocks(cluster, seed)
        clocks.watch_ties(monkeypatch)
        tasks = [asyncio.create_task(each) for each in (clocks.disturb(), *map(clocks.call, cluster.ids))]
        await cluster.disturb(SECONDS, profile=PROFILES[seed % len(PROFILES)])
        await cluster.settle()
        await cluster.run_for(5)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        assert len(clocks.errors) > 10
        assert max(clocks.errors) < ERROR_SECONDS
        if clocks.tie_error < HOUR / 2:  # or a trial that has begun at that date has rightly ended
            assert await Trials(cluster, timeout=30).ended() == []
