"""Delays the error of a refused command until a majority of the nodes report the same results as this node. This is for
errors that a fault of this node alone may have caused, such as an ``OSError``."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, NamedTuple

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import Fatal, OutcomeUnknown, RaftError
from raftkit_core.runtime.views import QueueView
from raftkit_core.services.divergence.verdicts import majority_value
from raftkit_core.types.ids import NodeId
from raftkit_core.types.operations import CompareState, StateReport
from raftkit_core.util.timeouts import cancelled

HELD_MAX = 10_000
CONFIRMATION_RETRY_SECONDS = 0.05


class _Held(NamedTuple):
    future: asyncio.Future[Any]
    refusal: RaftError
    timer: asyncio.TimerHandle


class Confirmation:
    def __init__(self, core: QueueView, ask: Callable[[NodeId, CompareState], Awaitable[StateReport | None]]) -> None:
        self._core = core
        self._ask = ask
        self._held: deque[_Held] = deque()
        self._history = core.worker.history
        self._task: asyncio.Task[None] | None = None
        """No job of the host, because a node that shuts down still finishes its writes."""
        core.waiting.hold_local_errors(self.hold)

    def hold(self, future: asyncio.Future[Any], refusal: RaftError, deadline: float) -> None:
        """Fail ``future`` with ``refusal`` once a majority reports the same hash of command results as this node, which
        shows that they refused the command too. If no majority does by ``deadline``, the caller gets ``OutcomeUnknown``
        instead."""
        if len(self._held) >= HELD_MAX:
            _resolve(future, refusal, False)
            return
        left = deadline - self._core.clock.monotonic()
        timer = asyncio.get_running_loop().call_later(left, _resolve, future, refusal, False)
        self._held.append(_Held(future, refusal, timer))
        if self._task is None or self._task.done():
            self._history = self._core.worker.history
            self._task = asyncio.Task(self._run())

    async def _run(self) -> None:
        with suppress(Fatal):
            while count := len(self._held):
                agrees = await self._majority_agrees()
                if agrees is not None:
                    self._release(count, agrees)
                else:
                    await asyncio.sleep(CONFIRMATION_RETRY_SECONDS)
                    self._held = deque(each for each in self._held if not each.future.done())
        self._release(len(self._held), False)

    async def _majority_agrees(self) -> bool | None:
        """Whether a majority reports the same hash of command results as this node, at this node's applied index; None
        while too few nodes have answered."""
        core = self._core
        core.check_running()
        index, membership, own_id = core.worker.applied_index, core.engine.effective, core.engine.config.id
        if core.worker.history is not self._history:
            # A snapshot has replaced the state that produced the refusals, so equal hashes would not confirm them.
            return False
        hashes = {own_id: core.worker.history.hash_at(index)}
        core.notify(core.event(Engine.handle_tell_committed))

        async def ask(node: NodeId) -> None:
            with suppress(Fatal):
                report = await self._ask(node, CompareState(index))
                if report is not None and report.index == index and report.outcome_hash is not None:
                    hashes[node] = report.outcome_hash

        asking = [asyncio.Task(ask(node)) for node in membership.voter_ids if node != own_id]
        try:
            while (majority := majority_value(hashes, membership)) is None:
                if not (pending := [task for task in asking if not task.done()]):
                    return False if hashes.keys() >= set(membership.voter_ids) else None
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancelled(*asking)
        return majority == hashes[own_id]

    def _release(self, count: int, is_confirmed: bool) -> None:
        for _ in range(count):
            future, refusal, timer = self._held.popleft()
            timer.cancel()
            _resolve(future, refusal, is_confirmed)

    async def close(self) -> None:
        await cancelled(self._task)
        self._release(len(self._held), False)


def _resolve(future: asyncio.Future[Any], refusal: RaftError, is_confirmed: bool) -> None:
    if not future.done():
        unknown = OutcomeUnknown(
            f"the command failed on this node, but no majority has confirmed that: {refusal.message}",
            hint="it may have taken effect on other nodes, so repeat it only if that is harmless; see raftkit status",
        )
        future.set_exception(refusal if is_confirmed else unknown)
