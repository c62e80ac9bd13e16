"""A state machine case that checks every promise again after each thing that may happen to a machine."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import nullcontext, suppress
from itertools import product
from random import Random
from typing import Any

import pytest

from raftkit_core.errors import IdentityError, NetworkError, RaftError
from raftkit_core.state_machine.capture import capture
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.testing.conformance.kit import check_locked, check_released, resources, settled
from raftkit_core.testing.conformance.machine_case import (
    ENTRIES_PER_BATCH,
    StateMachineCase,
    Step,
    answers,
    chunks_of,
    fingerprint,
    meta_at,
)

EVENTS = ("apply", "restore", "broken restore", "cancelled restore", "cut restore", "bad query", "unread snapshot")
STEPS = 16


class History:
    """Steps, and what an undisturbed machine has shown after each. Another machine moves back and forth in it."""

    def __init__(self, queries: Sequence[Any]) -> None:
        self.queries = queries
        self.steps: list[Step] = []
        self.results: list[list[bytes]] = []
        self.snapshots: list[list[bytes]] = []
        self.looks: list[object] = []
        self.at = -1
        """The last step that the other machine has taken."""
        self._views: list[object] = []

    async def record(self, machine: RaftStateMachine, commands: Sequence[Any]) -> None:
        step = Step(len(self.steps) * ENTRIES_PER_BATCH + 1, [machine.codec.encode_command(each) for each in commands])
        self.steps.append(step)
        self.results.append(await step.perform(machine))
        self.snapshots.append(await chunks_of(machine))
        self.looks.append(await self._look(machine))

    async def _look(self, machine: RaftStateMachine) -> object:
        return await fingerprint(machine), await answers(machine, self.queries)

    async def check(self, machine: RaftStateMachine, when: str) -> None:
        is_right = await self._look(machine) == self.looks[self.at]
        assert is_right, f"the data or an answer is wrong {when}"
        if machine.durable:
            assert await machine.applied_state() == self.steps[self.at].applied_state(), f"it is wrong {when}"

    async def happen(self, event: str, machine: RaftStateMachine, random: Random) -> None:
        if event == "apply":
            self.at += 1
            assert await self.steps[self.at].perform(machine) == self.results[self.at], "the results are wrong"
        elif event == "bad query":
            with suppress(Exception):
                await settled(machine.query_in_steps(object()))
        elif event == "unread snapshot":
            self._views = [await capture(machine)]
        else:
            await self._restore(event, machine, random.choice([at for at in range(STEPS - 3) if at != self.at]))

    async def _restore(self, event: str, machine: RaftStateMachine, to: int) -> None:
        whole = b"".join(self.snapshots[to])
        state = self.steps[to].applied_state()
        asked = []

        async def chunks() -> AsyncIterator[bytes]:
            yield whole[:-1]
            asked.append(asyncio.ensure_future(answers(machine, self.queries)))  # fills any cache
            await asyncio.wait(asked, timeout=0.01)
            if event == "broken restore":
                raise NetworkError("the sender is gone")
            if event == "cancelled restore":
                task.cancel()
                await asyncio.Event().wait()
            if event == "restore":
                yield whole[-1:]

        meta = meta_at((to + 1) * ENTRIES_PER_BATCH, state.membership)
        task = asyncio.ensure_future(machine.restore_all(meta, chunks(), state.records))
        await asyncio.wait([task])
        await asyncio.gather(*asked)
        if event == "restore":
            task.result()
            self.at = to
        else:
            assert task.cancelled() or isinstance(task.exception(), RaftError), f"M4: a {event} raises nothing typed"


class MachineLifeCases(StateMachineCase):
    """A case for the clauses M1 to M11 together."""

    @pytest.mark.process  # no process, but too slow for every run
    async def test_m5_every_promise_holds_after_whatever_has_happened_before(self) -> None:
        """Each life has two events, and is ended by a power loss if that is possible, at once or after a batch."""
        opener = self.opener()
        random = Random(0)
        commands = self.commands(STEPS * ENTRIES_PER_BATCH)
        history = History([])
        is_durable = opener().durable
        context = self.context_of(opener)
        with suppress(pytest.skip.Exception):
            history = History(self.queries())
        with suppress(pytest.skip.Exception):
            setup, refused = self.refusal()
            commands[:0], commands[-20::4] = setup, [refused] * 5
        async with self.opened(self.opener()) as source:
            for at in range(0, STEPS * ENTRIES_PER_BATCH, ENTRIES_PER_BATCH):
                await history.record(source, commands[at : at + ENTRIES_PER_BATCH])
        before = resources(self.folder)
        for number, (*events, last) in enumerate(product(EVENTS, EVENTS, ([], ["apply"]))):
            if history.at not in range(STEPS - 3) or not is_durable:
                events.insert(0, "restore")
            events += last
            with self._life() if is_durable else nullcontext(lambda: None) as cut:
                async with self.opened(opener, self._changed_context(opener, creates=number % 3 < 2)) as machine:
                    for count, event in enumerate(events, 1):
                        await history.happen(event, machine, random)
                        await history.check(machine, f"after {events[:count]}")
                    if is_durable:
                        await check_locked(opener, context)
                    cut()
            if is_durable:
                stranger = opener()
                with pytest.raises(IdentityError):
                    await stranger.open(self._changed_context(opener, node_id="n2", creates=number % 3 > 0))
                await stranger.close()
                async with self.opened(opener) as machine:
                    await history.check(machine, f"after {events} and a new start")
        await check_released(self.folder, before)
