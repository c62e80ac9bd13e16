"""The event loop for tests on real time: a stall of a busy machine does not make timeouts fire early."""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable

import pytest
from patient_loop import TURN_SECONDS_MAX, PatientLoop

from raftkit_core.clock import SystemClock

STALL = 5 * TURN_SECONDS_MAX


def on_patient_loop(program: Callable[[], Awaitable[None]]) -> None:
    with asyncio.Runner(loop_factory=PatientLoop) as runner:
        runner.run(program())
    assert PatientLoop.current is None


def test_a_stall_advances_the_loop_and_node_clocks_only_a_little() -> None:
    async def program() -> None:
        loop, clock = asyncio.get_running_loop(), SystemClock()
        began = loop.time()
        time.sleep(STALL)  # noqa: ASYNC251 (that is the stall)
        assert began < loop.time() <= began + TURN_SECONDS_MAX
        await asyncio.sleep(0)
        assert round(loop.time() - began, 6) <= 3 * TURN_SECONDS_MAX
        before, told, after = loop.time(), clock.monotonic(), loop.time()
        assert before <= told <= after

    on_patient_loop(program)


def test_loop_time_advances_while_sleeping_and_never_goes_back() -> None:
    async def program() -> None:
        loop = asyncio.get_running_loop()
        began, real = loop.time(), time.monotonic()
        seen = began
        while loop.time() - began < STALL:
            await asyncio.sleep(TURN_SECONDS_MAX / 4)
            assert loop.time() >= seen
            seen = loop.time()
        assert seen - began <= time.monotonic() - real

    on_patient_loop(program)


@pytest.mark.slow
def test_data_that_arrives_during_a_stall_is_handled_before_its_timeout() -> None:
    """Handling the data takes two loop iterations: one reads the bytes, and the next wakes the waiting task."""

    async def program() -> None:
        loop = asyncio.get_running_loop()
        here, there = socket.socketpair()
        with here, there:
            here.setblocking(False)
            there.setblocking(False)
            async with asyncio.timeout(STALL):
                there.send(b"question")
                time.sleep(2 * STALL)  # noqa: ASYNC251 (the processor is away, twice as long as the limit)
                await loop.sock_recv(here, 100)
                here.send(b"answer")
                assert await loop.sock_recv(there, 100) == b"answer"

    on_patient_loop(program)


def test_clocks_show_real_time_outside_a_patient_loop() -> None:
    assert PatientLoop.current is None
    first = SystemClock().monotonic()
    time.sleep(4 * TURN_SECONDS_MAX)  # longer than the patient loop counts for one iteration, even on a coarse clock
    assert SystemClock().monotonic() - first >= 2 * TURN_SECONDS_MAX


def test_the_command_line_runs_on_a_patient_loop_but_other_threads_do_not(
    request: pytest.FixtureRequest,
) -> None:
    if request.config.getoption("--loop") != "patient":
        pytest.skip("not applicable: --loop asked for another loop than the default")

    async def kind() -> type[asyncio.AbstractEventLoop]:
        return type(asyncio.get_running_loop())

    async def program() -> None:
        assert not issubclass(await asyncio.to_thread(asyncio.run, kind()), PatientLoop)

    assert asyncio.run(kind()) is PatientLoop
    on_patient_loop(program)
