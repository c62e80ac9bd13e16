"""Under faults, a command that nobody waits for is not dropped in silence, applied twice, or overtaken.

The simulation has no threads. So each user sends through the order that a blocking connection keeps for its thread.
"""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest
from seeding import seeds

from raftkit_core import command, query
from raftkit_core.errors import RaftError
from raftkit_core.replicated.machine import machine_maker
from raftkit_core.util.loop_thread import SentCommand
from suites.client_simulation.machines import Workshop
from suites.client_simulation.run import play
from suites.client_simulation.test_named_queues_under_faults import QueuePlan

pytestmark = pytest.mark.slow


class Diaries(Workshop, name="workshop/1", run_on="leader"):
    lines: dict[int, list[int]]

    @command
    def append(self, writer: int, line: int) -> None:
        self.lines.setdefault(writer, []).append(line)

    @query
    def written(self) -> dict[int, list[int]]:
        return self.lines


def in_this_loop():
    soon = asyncio.get_running_loop().call_soon
    return SimpleNamespace(_orders={}, _sent=set(), _is_stopped=False, call_soon=soon, _wake=lambda call: None)


def played(seed):
    """Return the stored lines, and for each writer the error of each command; None if it has succeeded."""
    stored, errors = {}, {}

    async def writer(user):
        number, thread, random = len(errors), in_this_loop(), Random(f"{seed} {len(errors)}")
        outcomes = errors[number] = {}
        diaries = Diaries(user.client)

        async def write(line):
            try:
                outcomes[line] = await diaries.append(number, line)
            except RaftError as error:
                outcomes[line] = error
                raise

        sent = 0
        while True:
            await user.think(1)
            for _ in range(random.randint(1, 4)):
                order = SentCommand(thread, write(sent := sent + 1)).order
            await order.until_empty()
            assert len(outcomes) == sent

    async def read(world):
        world.set_busy(False)
        await asyncio.sleep(60)
        stored.update(await Diaries(world.operator.client).written())

    plan = QueuePlan(seed)
    plan.workloads, plan.machines, plan.ending = (writer,) * 4, (machine_maker(Diaries),) * 4, read
    play(plan, on_channels=seed % 2 == 1)
    return stored, errors


@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.thorough
def test_each_command_is_applied_once_and_in_order_or_reported(seed):
    stored, errors = played(seed)
    for writer, outcomes in errors.items():
        lines = stored[writer]
        assert len(set(lines)) == len(lines) > 20
        for line, error in outcomes.items():
            outcome = "applied" if error is None else error.outcome
            assert outcome == "unknown" or (line in lines) == (outcome == "applied"), (line, error)
        # An outage ends the order for the commands that wait behind it: three at most.
        in_order = [line for line in lines if not any(outcomes.get(line - back) for back in range(4))]
        assert in_order == sorted(in_order)
