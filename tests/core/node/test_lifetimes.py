"""How long a node runs: a block, an await, a program without an event loop, SIGTERM."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from counting import Counter

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.admin.health import is_working
from raftkit_core.errors import BrokenPlugin, ConfigError, Fatal, LeadershipLost, Stopped, StorageError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage
from raftkit_core.testing.virtual_time import VirtualClock
from raftkit_core.types.kv import Get, Put

CLOCK = VirtualClock()


class Tally(Replicated, run_on="leader"):
    total: int

    @command
    def add(self, count: int) -> int:
        self.total += count
        return self.total

    @query
    def count(self) -> int:
        return self.total


def virtual(hub: str, **options: Any) -> Any:
    return open_raft("n1", **{"storage": "memory:", "snapshots": "memory:", "network": f"memory:{hub}"} | options)


# --- adapters as objects ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("machine", [Counter(), Counter, lambda: Counter(), lambda context: Counter()])
async def test_a_machine_is_given_as_an_object_a_class_or_a_function(machine: Any) -> None:
    async with virtual("given", clock=CLOCK, state_machine=machine) as raft:
        assert isinstance(raft.machine, Counter)
        if isinstance(machine, Counter):
            assert raft.machine is machine


@pytest.mark.virtual_time
async def test_an_adapter_object_that_is_false_is_taken_all_the_same() -> None:
    class Empty(KvStateMachine):
        def __len__(self) -> int:
            return 0

    machine = Empty()
    disk = MemoryDisk("n1")
    async with virtual("false", clock=CLOCK, state_machine=machine, storage=MemoryLogStorage(disk)) as raft:
        assert raft.machine is machine
        await raft.initialize({"n1": Node("memory:false/n1")})
    assert disk.entries


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("machine", "words"),
    [(5, "state_machine=int is int, neither"), (dict, "gives a dict"), (lambda: 1 / 0, "failed: ZeroDivisionError")],
)
async def test_an_invalid_state_machine_is_named_in_the_error(machine: Any, words: str) -> None:
    with pytest.raises(BrokenPlugin, match=words):
        await virtual("wrong", clock=CLOCK, state_machine=machine)


@pytest.mark.virtual_time
async def test_a_replicated_class_is_a_machine() -> None:
    members = {"n1": Node("memory:class/n1")}
    async with virtual("class", clock=CLOCK, state_machine=Tally, initial_cluster=members) as raft:
        assert await Tally(raft).add(3) == 3


# --- with an event loop -----------------------------------------------------------------------------------------------


@pytest.mark.virtual_time
async def test_an_awaited_node_runs_until_its_shutdown() -> None:
    raft = await virtual("awaited", clock=CLOCK, initial_cluster={"n1": Node("memory:awaited/n1")})
    stopped = asyncio.create_task(raft.stopped())
    await raft.write(Put("a", b"1"))
    assert not stopped.done()
    await raft.shutdown()
    assert isinstance(await stopped, Stopped)


@pytest.mark.virtual_time
async def test_a_block_ends_with_the_failure_of_its_node() -> None:
    failure = StorageError("the disk is on fire")
    loop = asyncio.get_running_loop()
    seen: list[BaseException] = []

    async def program() -> None:
        async with virtual("failed", clock=CLOCK) as raft:
            loop.call_later(5, raft.fail, failure)
            try:
                await asyncio.sleep(3600)
            finally:
                seen.append(await raft.stopped())

    with pytest.raises(Fatal, match="on fire") as told:
        await program()
    assert told.value.__cause__ is failure
    assert seen == [failure]
    assert loop.time() < 7
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


@pytest.mark.virtual_time
async def test_a_block_may_handle_the_failure_of_its_node_itself() -> None:
    async with virtual("handled", clock=CLOCK) as raft:
        raft.fail(StorageError("the disk is on fire"))
        with pytest.raises(Fatal):
            await raft.read(Get("a"))
        await asyncio.sleep(0.5)  # stands for the time that a program needs to report the failure


@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", [MemoryError, AssertionError, asyncio.CancelledError])
async def test_a_node_that_an_error_without_text_has_stopped_counts_as_stopped(kind, caplog) -> None:
    async with virtual("wordless", clock=CLOCK, initial_cluster={"n1": Node("memory:wordless/n1")}) as raft:
        await raft.wait(5).any_leader()
        waiting = asyncio.ensure_future(raft.client_write(Put("a", b"2")))
        await asyncio.sleep(0)
        raft.fail(kind())
        status = await raft.status()
        assert not is_working(status)
        assert status.fatal == kind.__name__
        with pytest.raises(Fatal, match=f"has stopped: {kind.__name__}"):
            await waiting
        assert f"node n1 stopped: {kind.__name__}" in caplog.text


@pytest.mark.virtual_time
async def test_a_block_goes_on_after_a_shutdown_that_it_asked_for() -> None:
    async with virtual("asked", clock=CLOCK) as raft:
        await raft.shutdown()
        await asyncio.sleep(60)


@pytest.mark.virtual_time
async def test_a_cancelled_block_stays_cancelled_when_its_node_has_failed() -> None:
    async def program() -> None:
        async with virtual("cancelled", clock=CLOCK) as raft:
            raft.fail(StorageError("the disk is on fire"))
            await asyncio.sleep(3600)

    running = asyncio.create_task(program())
    await asyncio.sleep(0.5)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


@pytest.mark.virtual_time
async def test_a_plain_with_inside_an_event_loop_is_refused_and_suggests_async_with() -> None:
    with pytest.raises(ConfigError) as told, virtual("mistaken"):
        pass
    assert "async with" in (told.value.hint or "")


# --- without an event loop --------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.thorough
def test_a_script_runs_a_node_with_plain_calls() -> None:
    with virtual("script", initial_cluster={"n1": Node("memory:script/n1")}) as raft:
        assert raft.write(Put("jobs/1", b"new")).data.changed
        assert raft.read(Get("jobs/1")).value == b"new"
        with raft.open_session() as session:
            raft.write(Put("jobs/2", b"new"), session=session)
        changes = raft.watch("jobs/", from_revision=1)
        assert [next(changes).key, next(changes).key] == ["jobs/1", "jobs/2"]
        changes.close()
        with raft.leadership(timeout=10) as term:
            assert term.is_valid
        with raft.lock("import") as held:
            assert held.is_valid
        assert raft.run(lambda node: node.is_initialized())
        writers = [threading.Thread(target=raft.write, args=(Put(f"t{number}", b""),)) for number in range(8)]
        for writer in writers:
            writer.start()
        for writer in writers:
            writer.join()
        assert raft.read(lambda machine: len(machine)) == 10
    with pytest.raises(Stopped):
        raft.write(Put("a", b"1"))
    assert not [thread for thread in threading.enumerate() if thread.name == "raftkit-node"]


@pytest.mark.slow
@pytest.mark.thorough
def test_a_script_calls_a_replicated_class() -> None:
    members = {"n1": Node("memory:tally/n1")}
    with virtual("tally", state_machine=Tally, initial_cluster=members) as raft:
        tally = Tally(raft)
        assert tally.add(3).result() == 3
        totals = iter(tally.count().watch())
        assert next(totals) == 3
        assert tally.add(4).result() == 7
        assert next(totals) == 7


@pytest.mark.slow
@pytest.mark.thorough
def test_raise_if_lost_raises_in_a_thread_after_its_node_has_failed() -> None:
    with virtual("lost", initial_cluster={"n1": Node("memory:lost/n1")}) as raft:

        async def fail(node: Any) -> None:
            node.fail(StorageError("the disk is on fire"))

        # The end of the block raises too, if the node's thread has noticed the loss by then.
        with suppress(LeadershipLost), raft.leadership(timeout=10) as term:
            term.raise_if_lost()
            raft.run(fail)
            with pytest.raises(LeadershipLost):
                term.raise_if_lost()
        assert isinstance(raft.stopped(), StorageError)


def test_a_node_that_cannot_start_leaves_no_thread() -> None:
    with pytest.raises(ConfigError, match="a node needs network"), open_raft("n1", storage="memory:"):
        pass
    assert not [thread for thread in threading.enumerate() if thread.name == "raftkit-node"]


# --- the end of the program -------------------------------------------------------------------------------------------

MEMBERS = """
import asyncio, contextlib, logging
from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.errors import RaftError
from raftkit_core.types.kv import Get, Put

logging.disable(logging.WARNING)  # a slow machine causes warnings
members = {name: Node(f"memory:end/{name}") for name in ("n1", "n2", "n3")}

def opening(name):
    return open_raft(name, storage="memory:", snapshots="memory:", network="memory:end", initial_cluster=members)

async def lead(raft):
    await raft.wait(60).any_leader()
    while raft.current_leader() != "n1":
        await asyncio.sleep(0.1)
        with contextlib.suppress(RaftError):
            await raft.transfer_leader("n1")

async def tell(raft):
    await raft.wait(5).metrics(lambda m: m.current_leader != "n1", "another leader")
    print("handed over", flush=True)
"""
BLOCK = """
async def main():
    async with opening("n2") as second, opening("n3"):
        try:
            async with opening("n1") as raft:
                await lead(raft)
                print("ready", flush=True)
                try:
                    await asyncio.sleep(600)
                finally:
                    await raft.write(Put("last", b"word"))
        finally:
            await tell(second)
            print((await second.read(Get("last"))).value.decode(), flush=True)
asyncio.run(main())
"""
AWAITED = """
async def main():
    second, third, first = [await opening(name) for name in ("n2", "n3", "n1")]
    await lead(first)
    print("ready", flush=True)
    print(type(await first.stopped()).__name__, flush=True)
    await asyncio.sleep(600)
asyncio.run(main())
"""


def ended_by_sigterm(program: str, folder: Path) -> tuple[int, str]:
    """Exit status and output of ``program``, which gets SIGTERM when it is ready."""
    with subprocess.Popen(
        [sys.executable, "-W", "ignore:This process", "-c", program],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=folder,
    ) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        if line != "ready\n":
            process.kill()
            pytest.fail(line + process.stdout.read())
        process.send_signal(signal.SIGTERM)
        rest = process.stdout.read()
        return process.wait(60), rest


@pytest.mark.process
@pytest.mark.parametrize(("program", "told"), [(BLOCK, "handed over\nword\n"), (AWAITED, "Stopped\n")])
def test_a_program_transfers_leadership_at_sigterm_and_exits_by_the_signal(
    program: str, told: str, tmp_path: Path
) -> None:
    assert ended_by_sigterm(MEMBERS + program, tmp_path) == (-signal.SIGTERM, told)


SCRIPT = """
import logging, os, signal, time
from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.types.kv import Get, Put

logging.disable(logging.WARNING)  # a slow machine causes warnings

def tell_of_close(raft):
    stop = raft._thread.stop
    raft._thread.stop = lambda: (stop(), print(type(raft._raft.fatal).__name__))

def opening(**options):
    members = {"n1": Node("memory:script/n1")}
    return open_raft("n1", storage="segments:log", network="memory:script", initial_cluster=members, **options)
"""


@pytest.mark.process
@pytest.mark.parametrize("start", ["with opening() as raft:", "raft = opening().result()\nif raft:"])
def test_a_script_s_node_is_closed_in_order_at_sigterm(start: str, tmp_path: Path) -> None:
    program = """
    raft.write(Put("a", b"1"))
    tell_of_close(raft)
    begun, begin = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(begin, b".")
        time.sleep(600)
    os.read(begun, 1)
    os.kill(child, signal.SIGTERM)
    assert os.waitpid(child, 0)[1] == signal.SIGTERM, "a child has no node to close"
    print("ready", flush=True)
    time.sleep(600)
"""
    assert ended_by_sigterm(SCRIPT + start + program, tmp_path) == (-signal.SIGTERM, "Stopped\n")


@pytest.mark.process
def test_a_node_without_a_block_is_closed_when_its_program_ends(tmp_path: Path) -> None:
    program = """
raft = opening().result()
raft.write(Put("a", b"1"))
tell_of_close(raft)
"""
    run = subprocess.run(
        [sys.executable, "-W", "default", "-c", SCRIPT + program],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        timeout=60,
    )
    assert (run.returncode, run.stdout, run.stderr) == (0, "Stopped\n", "")


@pytest.mark.process
@pytest.mark.parametrize("when", ["atexit.register(write)", "threading.Thread(target=write_late).start()"])
def test_a_class_on_the_leader_keeps_what_a_program_writes_at_its_end(when: str, tmp_path: Path) -> None:
    """The writes fill several segments, and each call is so large that it asks for a thread."""
    program = """
import atexit, threading

class Pages(Replicated, name="pages/1", run_on="leader"):
    pages: dict[int, bytes]

    @command
    def add(self, page: bytes) -> int:
        self.pages[len(self.pages)] = page
        return len(self.pages)

def write():
    print([Pages(raft).add(bytes(100_000)).result() for _ in range(10)][-1])

def write_late():
    threading.main_thread().join()
    write()

raft = opening(state_machine=Pages).result()
"""
    for pages in (10, 20):
        words = [sys.executable, "-W", "default", "-c", SCRIPT + program + when]
        run = subprocess.run(words, capture_output=True, text=True, cwd=tmp_path, timeout=60)
        assert (run.returncode, run.stdout, run.stderr) == (0, f"{pages}\n", "")
