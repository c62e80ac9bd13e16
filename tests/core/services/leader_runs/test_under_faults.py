"""A bank with random methods, other bodies on each node, a switch and two deploys, under the simulator's faults.

``--seeds FIRST:COUNT`` runs more seeds.
"""

from __future__ import annotations

import asyncio
import itertools
import uuid
from collections import Counter
from random import Random

import pytest
from seeding import seeds

from raftkit_core import Config, Replicated, SnapshotPolicy, command, query
from raftkit_core.errors import RaftError
from raftkit_core.testing import Simulation

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SEEDS = seeds(1, first=1)
SWITCH = {"run_on": "leader", "since": 2, "new_in": {2: []}}
DICE = Random()


def release(most=0, additions=0, run_on="all", **options):
    """Without ``most``, the class is deterministic."""

    class Bank(Replicated, name="bank/1", run_on=run_on, **options):
        money: dict[int, int] = {0: 300, 1: 300, 2: 300}  # noqa: RUF012
        held: dict[int, int]
        receipts: dict[int, tuple[str, str]]
        runs: Counter[int]
        fired: Counter[int]
        last: str = ""
        if additions > 0:
            noted: set[int]
        if additions > 1:
            tagged: set[int]

        @command
        def pay(self, token: int) -> str:
            dice = DICE if most else Random(token)
            payer, amount = dice.randrange(3), dice.randint(1, most or 90)
            self.runs[token] += 1
            self.money[payer] -= amount
            if self.money[payer] < 0:
                raise ValueError("too little")
            if dice.random() < 0.3:
                self.held[token] = amount
                self.after(ms=dice.randint(1, 1500)).free(token)
            else:
                self.money[dice.randrange(3)] += amount
            if additions:
                self.noted.add(token)
            made = str(uuid.UUID(int=dice.getrandbits(128)))
            self.receipts[token], self.last = (made, self.last), made
            return made

        @command
        def free(self, token: int) -> None:
            self.fired[token] += 1
            self.money[DICE.randrange(3) if most else 0] += self.held.pop(token)

        @query
        def total(self) -> int:
            return sum(self.money.values()) + sum(self.held.values())

    return Bank


Old, Switched = release(), release(**SWITCH)
DEPLOYS = [[release(most, additions, **SWITCH) for most in (40, 120, 250)] for additions in range(3)]


class Clients:
    def __init__(self, sim, draw):
        self.sim, self.draw, self.tokens, self.said, self.is_over = sim, draw, itertools.count(), {}, False

    async def pay(self, connection):
        token = next(self.tokens)
        self.said[token] = "unknown"
        try:
            self.said[token] = await Old(connection, timeout=5).pay(token)
        except ValueError:
            self.said[token] = None
        except RaftError as error:
            self.said[token] = None if error.outcome == "not_applied" else "unknown"

    async def work(self, raft, in_session):
        if not in_session:
            await asyncio.gather(self.pay(raft), self.pay(raft))
            return await Old(raft, timeout=1).total()
        async with raft.open_session(ttl=2, timeout=2) as session:
            for _ in range(4):
                await asyncio.gather(self.pay(session), self.pay(session))
                await asyncio.sleep(0.2)
        return 900

    async def run(self, in_session):
        sim = self.sim
        tasks = []
        while not self.is_over:
            await asyncio.sleep(0.2)
            if up := [node for node in sim.running if not sim.is_paused(node)]:
                node = self.draw.choice(up)
                task = sim.loop.create_task(self.work(sim.raft(node), in_session), context=sim.context(node).copy())
                tasks.append(task)
                await asyncio.wait([task], timeout=8)
        _, unfinished = await asyncio.wait(tasks, timeout=30)  # the timeouts of one task add up to 25 s
        assert not unfinished
        assert all(task.cancelled() or task.exception() or task.result() == 900 for task in tasks)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough(unless="^1$")
async def test_no_write_is_lost_doubled_or_misreported(seed):
    DICE.seed(seed)
    draw = Random(seed)
    config = Config(snapshot_policy=SnapshotPolicy.LogsSinceLast(100), max_in_snapshot_log_to_keep=10)
    async with Simulation(seed, 5 if seed % 4 == 3 else 3, machine=Old, config=config) as sim:
        await sim.leader()
        clients = Clients(sim, draw)
        tasks = [asyncio.create_task(clients.run(in_session)) for in_session in (True, False)]
        for node in sim.ids:
            await sim.run_for(0.7)
            await sim.restart(node, machine=Switched)
        await sim.eventually(lambda: all(sim.machine(node).runs_on_leader for node in sim.ids), "the switch")
        await sim.run_for(1)
        for releases in DEPLOYS:
            for node in draw.sample(sim.ids, len(sim.ids)):
                sim.crash(node)
                await sim.run_for(draw.choice((0.1, 1.5)))
                await sim.restart(node, machine=draw.choice(releases))
                if draw.random() < 0.4:
                    sim.isolate(draw.choice(sim.ids))
                await sim.run_for(draw.choice((0.3, 1.5)))
                sim.heal()
        await sim.disturb(5)
        clients.is_over = True
        await sim.settle()
        await asyncio.gather(*tasks)
        leader = await sim.settle()
        while sim.machine(leader).timers.count:  # one may have been put off, because its leader stopped
            await sim.run_for(2)
        await sim.settle()
        sim.check_states()
        state = sim.machine(leader).get_state()
    assert (sum(state.money.values()), state.held) == (900, {})
    assert {*state.runs.values(), *state.fired.values()} == {1}
    made, previous = zip(*state.receipts.values(), strict=True)
    assert previous == ("", *made[:-1])
    assert state.noted
    for token, answer in clients.said.items():
        assert answer in ("unknown", state.receipts.get(token, [None])[0])
