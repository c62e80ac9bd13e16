"""The client side of a session: sequence numbers, the write window, and the outcome after retries."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from raftkit_core.errors import (
    BadCommand,
    CommandRejected,
    ForwardToLeader,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    QuorumNotEnough,
    RaftError,
    ResultForgotten,
    SessionExpired,
    SessionFull,
    Stopped,
)
from raftkit_core.sessions.client import SERIAL_WINDOW, ClientSession, Serials
from raftkit_core.sessions.retry import LAST_WAIT_SECONDS, Attempts
from raftkit_core.sessions.state import MAX_RESULTS
from raftkit_core.testing.cluster import outcome
from raftkit_core.testing.virtual_time import VirtualClock
from raftkit_core.types.session import SessionRef, SessionSerial

REF = SessionRef("5a" * 16, 7)


class Fake(ClientSession):
    """A session without a cluster. ``answer`` gives the outcome of each write; ``alive`` is the error that keep-alives
    raise, or None."""

    def __init__(self, ttl_ms: int = 3000) -> None:
        self.sent: list[SessionSerial] = []
        self.kept: list[float] = []
        self.closed = 0
        self.gate = asyncio.Event()
        self.gate.set()
        self.answer: Callable[[SessionSerial], Any] = lambda once: once.serial
        self.alive: RaftError | None = None
        self.delay = 0.0
        super().__init__(REF, ttl_ms, sent_at=0.0, max_clock_drift=0.1, clock=VirtualClock())

    async def _send_keep_alive(self, timeout: float) -> None:
        self.kept.append(asyncio.get_running_loop().time())
        await asyncio.sleep(self.delay)
        if self.alive is not None:
            raise self.alive

    async def _send_write(self, command: Any, once: Callable[[], SessionSerial], timeout: float) -> Any:
        self.sent.append(once())
        if command != "fast":
            await self.gate.wait()
        told = self.answer(once())
        if isinstance(told, RaftError):
            raise told
        return told

    async def _send_close(self, timeout: float) -> None:
        self.closed += 1


def test_the_floor_stays_below_the_oldest_pending_write_in_any_completion_order() -> None:
    serials, rng = Serials(), Random(3)
    waiting = {serials.take() for _ in range(200)}
    for serial in rng.sample(sorted(waiting), len(waiting)):
        waiting.discard(serial)
        serials.settle(serial)
        assert serials.floor == (min(waiting) - 1 if waiting else 200)
    assert serials.ahead == 0
    assert serials.take() == 201


DEFINITE = [
    (BadCommand("no"), BadCommand),
    (SessionExpired("over"), SessionExpired),
    (CommandRejected("no"), CommandRejected),
    (ResultForgotten("gone"), ResultForgotten),
]
AGAIN = [ForwardToLeader(), QuorumNotEnough(), Overloaded(), NotApplied(), SessionFull(), OutcomeUnknown(), Stopped()]


@pytest.mark.parametrize(("error", "told"), DEFINITE)
def test_final_errors_of_a_first_attempt_go_to_the_caller(error: RaftError, told: type[RaftError]) -> None:
    assert type(Attempts("w").failed(error)) is told


@pytest.mark.parametrize("error", AGAIN, ids=lambda error: error.code)
def test_retryable_and_uncertain_errors_are_retried(error: RaftError) -> None:
    attempts = Attempts("w")
    assert attempts.failed(error) is None
    assert attempts.is_uncertain == (error.outcome == "unknown")


@pytest.mark.parametrize("error", [BadCommand("no"), SessionExpired("over"), QuorumNotEnough("none")])
def test_after_a_lost_response_only_a_result_from_the_log_is_definite(error: RaftError) -> None:
    attempts = Attempts("write 3")
    assert attempts.failed(OutcomeUnknown("lost")) is None
    told = attempts.given_up(error) if error.retryable else attempts.failed(error)
    assert isinstance(told, OutcomeUnknown)
    assert told.__cause__ is error
    assert "write 3" in told.message
    refused = CommandRejected("no")
    assert attempts.failed(refused) is refused


def test_an_unknown_outcome_never_says_that_the_write_had_no_effect() -> None:
    attempts = Attempts("the write")
    attempts.failed(OutcomeUnknown("lost"))
    told = attempts.given_up(QuorumNotEnough("no leader was found in time; the request had no effect"))
    assert told.message == "the write may or may not have been applied: lost; then no leader was found in time"


@pytest.mark.virtual_time
async def test_each_write_takes_the_next_sequence_number_and_acknowledges_finished_writes() -> None:
    async with Fake() as session:
        session.gate.clear()
        slow = asyncio.ensure_future(session.write("slow"))
        await asyncio.sleep(0)
        for _ in range(3):
            await session.write("fast")
        session.gate.set()
        await slow
        await session.write("fast")
        assert [(once.serial, once.acknowledged_floor) for once in session.sent] == [
            (1, 0),
            (2, 0),
            (3, 0),
            (4, 0),
            (5, 4),
        ]
    assert session.closed == 1


@pytest.mark.virtual_time
async def test_sequence_numbers_stay_within_the_window_of_remembered_results() -> None:
    assert MAX_RESULTS >= 2 * SERIAL_WINDOW
    async with Fake(ttl_ms=60_000) as session:
        session.gate.clear()
        slow = asyncio.ensure_future(session.write("slow", timeout=60))
        await asyncio.sleep(0)
        for _ in range(SERIAL_WINDOW - 1):
            await session.write("fast")
        assert isinstance(await outcome(session.write("fast", timeout=1)), Overloaded)
        waiting = asyncio.ensure_future(session.write("fast", timeout=30))
        await asyncio.sleep(1)
        assert not waiting.done()
        session.gate.set()
        assert await waiting == SERIAL_WINDOW + 1
        await slow


@pytest.mark.virtual_time
async def test_an_ended_session_raises_before_anything_is_sent() -> None:
    async with Fake() as session:
        session.answer = lambda _once: SessionExpired("over")
        assert isinstance(await outcome(session.write("fast")), SessionExpired)
        sent = len(session.sent)
        assert isinstance(await outcome(session.write("fast")), SessionExpired)
        assert (len(session.sent), session.is_expired, session.is_valid) == (sent, True, False)
    assert session.closed == 0, "there is nothing to close"


@pytest.mark.virtual_time
async def test_keep_alives_are_sent_three_times_per_ttl_and_faster_without_a_response() -> None:
    async with Fake(ttl_ms=3000) as session:
        await asyncio.sleep(9.1)
        assert len(session.kept) == 10
        assert session.seconds_left > 1.7
        session.alive = QuorumNotEnough("nobody")
        before = len(session.kept)
        await asyncio.sleep(2.8)
        assert len(session.kept) - before > 15
        assert not session.is_valid
        session.alive = None
        await asyncio.sleep(0.2)
        assert session.is_valid, "it was not over after all"
        session.alive = SessionExpired("over")
        await asyncio.sleep(1)
        assert session.is_expired
        count = len(session.kept)
        await asyncio.sleep(5)
        assert len(session.kept) == count


@pytest.mark.virtual_time
async def test_the_ttl_counts_from_sending_a_keep_alive_not_from_its_response() -> None:
    async with Fake(ttl_ms=10_000) as session:
        session.delay = 2.0
        await asyncio.sleep(3.0)  # the keep-alive is sent at 3.0
        await asyncio.sleep(2.001)  # the keep-alive is answered at 5.0
        assert session.kept == [3.0]
        assert session.seconds_left == pytest.approx(3.0 + 9.0 - 5.001)


@pytest.mark.virtual_time
async def test_waiting_for_the_write_window_ends_with_the_session() -> None:
    session = Fake(ttl_ms=60_000)
    session.gate.clear()
    slow = asyncio.ensure_future(session.write("slow", timeout=60))
    await asyncio.sleep(0)
    for _ in range(SERIAL_WINDOW - 1):
        await session.write("fast")
    waiting = asyncio.ensure_future(outcome(session.write("fast", timeout=60)))
    await asyncio.sleep(0)
    await session.close()
    assert isinstance(await waiting, SessionExpired)
    session.gate.set()
    await slow


@pytest.mark.virtual_time
async def test_an_idle_session_resends_only_a_write_that_has_its_result() -> None:
    """A refused write was never applied, and resending it must not apply it later."""

    class Together(Fake):
        async def _send_write(self, command: Any, once: Callable[[], SessionSerial], timeout: float) -> Any:
            self.sent.append(sent := once())
            await self.gate.wait()
            if sent.serial > 15:
                raise Overloaded
            return sent.serial

    session = Together(ttl_ms=60_000)
    session.gate.clear()
    writes = asyncio.gather(*(outcome(session.write("w")) for _ in range(20)))
    await asyncio.sleep(1)
    assert len(session.sent) == 20
    session.gate.set()
    await writes
    del session.sent[:]
    await asyncio.sleep(10)
    assert session.sent == [SessionSerial(REF, 15, 14)]
    await session.close()


@pytest.mark.virtual_time
async def test_a_session_with_sequential_writes_resends_nothing() -> None:
    session = Fake(ttl_ms=60_000)
    for _ in range(20):
        await session.write("w")
    await asyncio.sleep(10)
    assert [once.serial for once in session.sent] == list(range(1, 21))
    await session.close()


@pytest.mark.virtual_time
async def test_a_busy_writer_does_not_overtake_one_that_waits_for_the_window() -> None:
    async with Fake() as session:

        async def twice() -> None:
            await session.write("slow")
            await session.write("slow")

        session.gate.clear()
        writes = asyncio.gather(*(twice() for _ in range(SERIAL_WINDOW)), session.write("waiting"))
        await asyncio.sleep(0.1)
        session.gate.set()
        assert (await writes)[-1] == SERIAL_WINDOW + 1


@pytest.mark.virtual_time
async def test_an_idle_session_acknowledges_a_burst_whose_first_write_ended_last() -> None:
    async with Fake() as session:
        session.gate.clear()
        writes = asyncio.gather(session.write("slow"), *(session.write("fast") for _ in range(99)))
        await asyncio.sleep(0.1)
        session.gate.set()
        await writes
        await asyncio.sleep(3)
        assert session.sent[-1].acknowledged_floor == 99


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("first", "copy", "expected"),
    [
        ((0.5, SessionExpired()), (0, "result"), (0.5, SessionExpired)),
        ((100, "result"), (1, "result"), (2, str)),
        ((100, "result"), (1, CommandRejected()), (2, CommandRejected)),
        ((3, "result"), (1, ResultForgotten(outcome="applied")), (3, str)),
        ((2, ResultForgotten(outcome="applied")), (2, "result"), (3, str)),
        ((2, SessionExpired()), (2, "result"), (3, str)),
        ((2, SessionExpired()), (2, OutcomeUnknown()), (3, OutcomeUnknown)),
        ((2, SessionExpired()), (2, SessionExpired()), (3, SessionExpired)),
        ((100, "result"), (1, SessionExpired()), (2 + LAST_WAIT_SECONDS, OutcomeUnknown)),
    ],
)
async def test_a_write_and_its_copy_have_one_true_outcome(first, copy, expected) -> None:
    attempts = Attempts("the write")
    now = asyncio.get_running_loop().time
    began = now()

    async def send(seconds, response):
        await asyncio.sleep(seconds)
        if isinstance(response, RaftError):
            raise attempts.failed(response) or attempts.given_up(response)
        return response

    told = await outcome(attempts.hedged(send(*first), 1, lambda: asyncio.sleep(0), lambda: send(*copy)))
    assert (round(now() - began, 3), type(told)) == expected
