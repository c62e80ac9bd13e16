"""Runs an adapter in other processes: to kill it during a write, to compete for its lock, or to compare its results.

One Python process is started, which imports the plugin and then forks for each job. So a kill costs milliseconds.
"""

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from raftkit_core.clock import SystemClock
from raftkit_core.errors import StorageLocked
from raftkit_core.plugins import load_plugins
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.conformance.kit import AT_ONCE_S, not_shown
from raftkit_core.testing.conformance.log_case import identity, write
from raftkit_core.testing.conformance.machine_case import Step, fingerprint
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.util.loop_thread import join_threads

JOB_S = 30.0
KILLS = 20
KILLED_STEPS = 4
"""Writes of a job that is killed. The second one is timed, and the kill comes during the third, or soon after it."""


class Job(msgspec.Struct, frozen=True):
    """Open the adapter, and do what ``action`` says:

    - ``open``: nothing more. Report the message of ``StorageLocked``.
    - ``kill``: write ``batches`` or ``steps`` and report each. Die after ``share`` of the time that a write takes.
    - ``apply``: apply ``steps`` a year from now. Report their results and the state.
    - ``abandon``: close the event loop during a write, and the adapter in another. Report why it cannot be reopened.
    - ``identity``: as a later release, save an identity with a new field, and report that field as it is read back.
    """

    kind: Literal["log_storage", "state_machine"]
    action: Literal["open", "kill", "apply", "abandon", "identity"]
    batches: Sequence[LogBatch] = ()
    steps: Sequence[Step] = ()
    share: float = 0.0


@contextmanager
def other_process(url: str | None, folder: Path, hash_seed: int = 1) -> Iterator[Callable[[Job], list[Any]]]:
    """Return a function that runs a job on the adapter at ``url``, and returns what the job has reported."""
    if url is None:
        not_shown("what happens in a second process, or at a kill", 'url = "myplugin:data"  # as given to a node')
    if sys.platform == "win32" or not hasattr(os, "fork"):
        not_shown("what happens in a second process, or at a kill, because this system cannot fork")
    command = [sys.executable, "-m", __name__, url, str(folder)]
    if os.environ.get("PYTHONHASHSEED") == str(hash_seed):  # the two processes must hash differently
        hash_seed += 1
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONHASHSEED": str(hash_seed)}
    env["TZ"] = "FAR-23:59"  # the local date is another one, even for code in C
    with (
        tempfile.TemporaryFile("w+") as errors,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, env=env, text=True
        ) as run,
    ):

        def do(job: Job) -> list[Any]:
            assert run.stdin is not None
            assert run.stdout is not None
            print(msgspec.msgpack.encode(job).hex(), file=run.stdin, flush=True)
            reports = []
            while (line := run.stdout.readline()).startswith("+"):
                reports.append(msgspec.msgpack.decode(bytes.fromhex(line[1:])))
            is_killed = job.action == "kill" and line == f"{-signal.SIGALRM}\n" and len(reports) >= 2
            errors.seek(0)
            assert is_killed or line == "0\n", f"the other process failed or hung: {errors.read()[-2000:]}"
            return reports

        yield do


async def after_kill(check: Callable[[], Awaitable[Any]]) -> Any:
    """Run ``check``, which opens a store. A server may need a moment to notice that the holder of its lock has died."""
    for _ in range(100):
        try:
            return await check()
        except StorageLocked:
            await asyncio.sleep(0.05)
    return await check()


assert sys.platform != "win32" or not TYPE_CHECKING  # the rest never runs there


def _serve(url: str, folder: Path) -> None:
    pipe = os.dup(1)
    os.dup2(2, 1)  # what the adapter prints must not look like a report

    def report(value: object) -> None:
        with open(pipe, "w", closefd=False) as file:
            print(f"+{msgspec.msgpack.encode(value).hex()}", file=file)

    context = AdapterContext("n1", clock=SystemClock(), data_dir=folder)
    for line in sys.stdin:
        job = msgspec.msgpack.decode(bytes.fromhex(line), type=Job)
        if job.action == "identity":
            _add_a_field_to_the_identity()
        make = getattr(load_plugins(), job.kind)
        make(url, context)  # imports the adapter before the fork; a factory does no IO
        if (child := os.fork()) == 0:
            try:
                signal.setitimer(signal.ITIMER_REAL, JOB_S)  # SIGALRM without a handler ends a process like SIGKILL
                if job.action == "abandon":
                    _abandon(job, partial(make, url, context), context, report)
                else:
                    asyncio.run(_work(job, partial(make, url, context), context, report))
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        os.write(pipe, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


async def _work(job: Job, make: Callable[[], Any], context: AdapterContext, report: Callable[[object], None]) -> None:
    adapter = make()
    try:
        await adapter.open(context)
    except StorageLocked as error:
        if job.action != "open":
            raise
        report(error.message)
    if job.action == "kill":
        writes: list[LogBatch | Step] = [*job.batches, *job.steps]
        for number, each in enumerate(writes):
            began = time.monotonic()
            await (write(adapter, each) if isinstance(each, LogBatch) else each.perform(adapter))
            took = time.monotonic() - began
            report(number)
            if number == 1:
                signal.setitimer(signal.ITIMER_REAL, max(job.share * took, 1e-6))
        signal.raise_signal(signal.SIGALRM)
    elif job.action == "apply":
        clock, clock_ns = time.time, time.time_ns
        vars(time).update(time=lambda: clock() + 33e6, time_ns=lambda: clock_ns() + 33 * 10**15)
        for step in job.steps:
            report(await step.perform(adapter))
        report(await fingerprint(adapter))
    elif job.action == "identity":
        await adapter.save_identity(msgspec.structs.replace(identity(), added_later="kept"))
        await adapter.close()
        adapter = make()
        report(getattr(await adapter.open(context), "added_later", ""))
    await adapter.close()


def _abandon(job: Job, make: Callable[[], Any], context: AdapterContext, report: Callable[[object], None]) -> None:
    adapter = make()
    closed = asyncio.new_event_loop()
    writes: list[asyncio.Task[Any]] = []  # the garbage collector would release what the task holds

    async def begin() -> None:
        await adapter.open(context)
        work = write(adapter, job.batches[0]) if job.batches else job.steps[0].perform(adapter)
        writes.append(asyncio.Task(work))

    async def reopen() -> None:
        await join_threads(closed)
        closing = asyncio.Task(adapter.close())
        if (await asyncio.wait([closing], timeout=AT_ONCE_S))[1]:
            raise TimeoutError("close waits for the write of the closed loop")
        closing.result()
        await after_kill(lambda: _work(job, make, context, report))

    closed.run_until_complete(begin())
    closed.close()
    try:
        asyncio.new_event_loop().run_until_complete(reopen())
    except Exception as error:
        report(f"{type(error).__name__}: {error}")


def _add_a_field_to_the_identity() -> None:
    """Replace ``StoreIdentity`` with a class that has one more field, before the plugin imports it."""
    known = StoreIdentity
    later = msgspec.defstruct("StoreIdentity", [("added_later", str, "")], bases=(known,), module=known.__module__)
    for module in list(sys.modules.values()):
        if getattr(module, "__dict__", {}).get("StoreIdentity") is known:
            vars(module)["StoreIdentity"] = later


if __name__ == "__main__":
    _serve(sys.argv[1], Path(sys.argv[2]))
