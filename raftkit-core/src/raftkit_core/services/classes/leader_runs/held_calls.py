"""The calls that wait for the leader to run them, in the order of their arrival. Their number, size and time are
bounded."""

from __future__ import annotations

from asyncio import Future
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future as ThreadResult
from math import inf
from typing import Any

import msgspec

from raftkit_core.errors import CommandRejected, OutcomeUnknown, Overloaded, RaftError
from raftkit_core.runtime.inbox import MAX_QUEUED, ClientWrite, refuse
from raftkit_core.runtime.pending import DEADLINE_SWEEP_SECONDS
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.entry import Envelope

MAX_HELD = MAX_QUEUED

_decode = msgspec.msgpack.Decoder(Envelope).decode


class HeldCall(msgspec.Struct, gc=False):
    payload: bytes
    envelope: Envelope
    future: Future[Any]
    since: float
    timeout: float
    condition: WriteCondition | None
    has_begun: bool = False
    """Whether its method has been started in a thread. It then gets an entry even if its caller gives up, so that a
    retry finds the outcome."""
    was_interrupted: bool = False
    """Whether its method has taken too long in the event loop, so that it needs a thread."""
    verdict: CommandRejected | None = None
    """The refusal that its entry will carry, because its run was abandoned."""
    decoding: ThreadResult[Any] | None = None
    """Set while a thread decodes this call, because it is large."""


class HeldCalls:
    """The queue of calls for the machine ``name``."""

    def __init__(self, name: str, most_bytes: int) -> None:
        self._name = name
        self._most_bytes = most_bytes
        self.calls: deque[HeldCall] = deque()
        self.size_bytes = 0
        self._next_sweep = inf

    def take_from(self, write: ClientWrite) -> list[ClientWrite]:
        """Hold or refuse the calls in ``write``, and return its other writes."""
        name, payloads = self._name, write.payloads
        envelopes = list(map(_decode, payloads))
        calls = [
            HeldCall(payload, envelope, future, write.since, timeout, write.condition)
            for payload, envelope, future, timeout in zip(
                payloads, envelopes, write.futures, write.timeouts, strict=True
            )
            if envelope.machine == name
        ]
        size_bytes = sum([len(call.payload) for call in calls])
        if self._has_room(len(calls), size_bytes):
            self.calls += calls
            self.size_bytes += size_bytes
            self._next_sweep = min(self._next_sweep, _give_up_at(write.since, min(write.timeouts)))
        else:
            text = f"{len(self.calls)} calls with {self.size_bytes} bytes wait for the leader to run them"
            refuse([call.future for call in calls], lambda: Overloaded(text, hint="wait for earlier ones first"))
        if len(calls) == len(payloads):
            return []
        return [write.part(at, at + 1) for at, envelope in enumerate(envelopes) if envelope.machine != name]

    def _has_room(self, count: int, size_bytes: int) -> bool:
        fits = len(self.calls) + count <= MAX_HELD and self.size_bytes + size_bytes <= self._most_bytes
        return fits or not self.calls

    def pop(self) -> HeldCall:
        call = self.calls.popleft()
        self.size_bytes -= len(call.payload)
        return call

    def refuse_all(self, make_error: Callable[[], RaftError]) -> None:
        refuse([call.future for call in self.calls], make_error)
        self.calls.clear()
        self.size_bytes = 0

    def refuse_late(self, now: float, make_error: Callable[[], RaftError]) -> None:
        """Answer the calls whose deadline is near, and drop those that nobody waits for."""
        if now < self._next_sweep:
            return
        first = inf
        for _ in range(len(self.calls)):
            call = self.pop()
            if now >= (at := _give_up_at(call.since, call.timeout)):
                refuse([call.future], _still_runs if call.has_begun else make_error)
            else:
                first = min(first, at)
            if call.has_begun or not call.future.done():
                self.calls.append(call)
                self.size_bytes += len(call.payload)
        self._next_sweep = max(first, now + DEADLINE_SWEEP_SECONDS)


def _give_up_at(since: float, timeout: float) -> float:
    """A held call is refused before its deadline, so that a node that has forwarded it still learns that."""
    return since + timeout - min(timeout / 4, 0.25)


def _still_runs() -> RaftError:
    return OutcomeUnknown("the command was still running at its deadline; it may still be applied")
