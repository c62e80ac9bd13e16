"""A procedure that a timeout has cancelled cleans up, and does not run again, on any connection."""

import asyncio
import threading

import pytest

from raftkit_core import Replicated, command, open_raft, procedure, query
from raftkit_core.errors import ConfigError, WaitTimeout
from raftkit_core.testing.ports import free_urls
from raftkit_core.util.loop_thread import LoopThread
from raftkit_core.util.waiting import CLEAN_UP_SECONDS, LoopRun
from raftkit_http import SyncClient

pytestmark = [pytest.mark.slow, pytest.mark.real_io]


class Journal(Replicated, name="journal/1", run_on="leader"):
    lines: list[str]

    @command
    def note(self, line: str) -> None:
        self.lines.append(line)

    @query
    def notes(self) -> list[str]:
        return list(self.lines)

    @procedure
    async def transfer(self, clean_up_seconds: float = 0) -> None:
        try:
            await self.note("debit")
            await self.notes().until(lambda lines: "approved" in lines)
        finally:
            with pytest.raises(WaitTimeout):
                await self.notes().until(lambda lines: False, timeout=clean_up_seconds)
            await self.note("end")


@pytest.fixture(params=["blocking node", "blocking client", "async node", "async client"])
def journal(request, tmp_path):
    async def made(connection):
        return Journal(connection)

    (url,) = free_urls(1)
    with open_raft("n1", network=url, state_machine=Journal, data_dir=tmp_path) as node, SyncClient([url]) as client:
        node.initialize(["n1"])
        connection = node if "node" in request.param else client
        journal = connection._run(made) if "async" in request.param else Journal(connection)
        journal.note("open").result()
        yield journal


@pytest.mark.thorough
def test_a_slow_clean_up_finishes_and_no_command_is_repeated(journal):
    transfer = journal.transfer(2 * CLEAN_UP_SECONDS)
    with pytest.raises(TimeoutError, match="was cancelled"):
        transfer.result(timeout=0.5)
    for timeout in (5, None):
        with pytest.raises(ConfigError, match="ran in part") as refusal:
            transfer.result(timeout)
        assert refusal.value.outcome == "unknown"
    assert journal.notes().until(lambda lines: "end" in lines, timeout=10).result() == ["open", "debit", "end"]


@pytest.mark.parametrize("journal", ["blocking client"], indirect=True)
async def test_a_cancelled_await_is_not_repeated_either(journal, canceller):
    task = canceller.start(transfer := journal.transfer())
    await journal.notes().until(lambda lines: "debit" in lines)
    await canceller.end(task)
    with pytest.raises(ConfigError, match="ran in part"):
        transfer.result(timeout=5)


@pytest.mark.thorough(unless="async node")
def test_after_a_success_it_keeps_its_result(journal):
    journal.note("approved").result()
    (transfer := journal.transfer()).result(timeout=10)
    transfer.result()
    assert journal.notes().result().count("debit") == 1


def test_a_result_that_arrives_with_the_cancellation_is_kept(monkeypatch):
    monkeypatch.setattr("raftkit_core.util.waiting.CLEAN_UP_SECONDS", 20)
    has_begun = threading.Event()

    async def take():
        has_begun.set()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()
        return "job"

    thread = LoopThread("client", lambda: None)
    try:
        run = LoopRun(take(), thread._loop)
        assert has_begun.wait(20)
        assert not run.cancel()
        assert run.result() == "job"
    finally:
        thread.stop()
