"""Runs the workload in one kind of host program, and checks that the process is left as it was.

python hosts.py HOST KEYS_URL SHOP_URL
"""

import asyncio
import cProfile
import gc
import itertools
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import anyio
import freezegun
import process_facts
import workload

from raftkit_core.testing.ports import free_urls
from raftkit_http import Client

HOSTS = {}


def host(function):
    HOSTS[function.__name__] = function
    return function


async def work(folder=Path("data"), when_open=lambda: None, **settings):
    """Run the workload. The process must stay as it is now, apart from what the manual lists."""
    before, changed = process_facts.facts(), {}
    if settings.get("freeze_gc"):
        del before["collector"]

    def observe():
        is_query = threading.current_thread().name == "raftkit-query"
        changed.update(
            process_facts.changes(before, process_facts.IN_A_LONG_QUERY if is_query else process_facts.WHILE_OPEN)
        )

    workload.observers[:] = [observe]
    await workload.embedded(*OWN_URLS, folder, when_open, **settings)
    await workload.as_a_client(*sys.argv[2:])
    assert not changed, changed


@host
def plain():
    asyncio.run(work())


@host
def two_runs():
    for _ in range(2):
        asyncio.run(work())


@host
def eager_tasks():
    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        await work()

    asyncio.run(main())


@host
def under_anyio():
    anyio.run(work)


# --- cancellation -----------------------------------------------------------------------------------------------------


class CountingLoop(asyncio.SelectorEventLoop):
    """Calls ``interrupt`` when ``left`` more tasks have begun or been woken."""

    left = 0

    def call_soon(self, callback, *args, context=None):
        if isinstance(getattr(callback, "__self__", None), asyncio.Task):
            self.left -= 1
            if self.left == 0:
                super().call_soon(self.interrupt)
        return super().call_soon(callback, *args, context=context)


def cancel_everywhere(run_cancellable):
    """Cancel the opening and closing of a node, and then of a client, at its first await, its second, and so on."""

    async def node():
        async with workload.node(OWN_URLS[0], Path("data"), "sqlite-kv"):
            pass

    async def client():
        async with Client([sys.argv[2]], retry_writes=True) as opened, opened.open_session():
            await opened.kv_put("k", b"v")

    async def main(block):
        loop, files = asyncio.get_running_loop(), process_facts.open_files()
        for count in itertools.count(1):
            loop.left = count
            await run_cancellable(block, loop)
            was_cancelled, loop.left = loop.left <= 0, 0
            assert asyncio.all_tasks() == {asyncio.current_task()}, (block, count, asyncio.all_tasks())
            assert not [name for name in process_facts.open_files() - files if name.startswith("/")], count
            if not was_cancelled:
                assert count > 10
                return

    for block in node, client:
        with asyncio.Runner(loop_factory=CountingLoop) as runner:
            runner.run(main(block))
    asyncio.run(work(Path("other")))


@host
def anyio_cancellation():
    async def run_cancellable(block, loop):
        with anyio.CancelScope() as scope:
            loop.interrupt = scope.cancel
            await block()

    cancel_everywhere(run_cancellable)


@host
def task_group_cancellation():
    async def run_cancellable(block, loop):
        async with asyncio.TaskGroup() as group:
            loop.interrupt = lambda: task.cancel()
            task = group.create_task(block())

    cancel_everywhere(run_cancellable)


@host
def second_ctrl_c():
    """``asyncio.run`` then cancels all tasks, including the one that closes the node."""

    async def main(delay):
        async with workload.node(OWN_URLS[1], Path("data"), workload.Shop) as raft:
            await workload.Shop(raft, timeout=60).place("ann", 1)
            loop = asyncio.get_running_loop()
            loop.interrupt = lambda: signal.default_int_handler(signal.SIGINT, None)
            loop.left = delay

    before = {"open files": process_facts.open_files()}
    for delay in itertools.count(1):
        with suppress(KeyboardInterrupt), asyncio.Runner(loop_factory=CountingLoop) as runner:
            runner.run(main(delay))
            runner.get_loop().left = 0
            break
        assert not (left := process_facts.lasting_changes(before)), (delay, left)
    assert delay > 10


# --- the default executor ---------------------------------------------------------------------------------------------


@host
def full_executor():
    async def main():
        may_end = threading.Event()
        jobs = asyncio.gather(*(asyncio.to_thread(may_end.wait) for _ in range(40)))
        await asyncio.sleep(0)
        try:
            await work()
        finally:
            may_end.set()
            await jobs

    asyncio.run(main())


@host
def replaced_executor():
    class Own(ThreadPoolExecutor):
        def submit(self, function, /, *args):
            raise AssertionError(f"the host's executor got {function}")

    async def main():
        asyncio.get_running_loop().set_default_executor(Own(1))
        await work()

    asyncio.run(main())


@host
def executor_shut_down():
    async def main():
        await asyncio.get_running_loop().shutdown_default_executor()
        await work()

    asyncio.run(main())


# --- signals ----------------------------------------------------------------------------------------------------------


class Alarm(Exception):
    pass


def allocate_among_alarms(**settings):
    """The main thread spends much of its time in collections, and must get the exception of every alarm."""
    raised = caught = 0

    def handler(*_):
        nonlocal raised
        raised += 1
        raise Alarm

    signal.signal(signal.SIGALRM, handler)
    with workload.node(free_urls(1)[0], Path("beside"), "kv", **settings), ThreadPoolExecutor(1) as thread:
        for _ in range(30):
            rows = []
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.03)
                while raised == caught:
                    rows.append({"tags": [[], []]})
            except Alarm:
                caught += 1
            assert caught == raised
        thread.submit(asyncio.run, work(**settings)).result()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)


@host
def raising_signal_handlers():
    allocate_among_alarms()


@host
def raising_signal_handlers_with_freeze_gc():
    allocate_among_alarms(freeze_gc=True)


# --- folders ----------------------------------------------------------------------------------------------------------


def files_below(folder):
    return {path for path in folder.rglob("*") if path.is_file()}


@host
def changed_directory():
    home = Path.cwd()
    (home / "elsewhere").mkdir()
    asyncio.run(work(when_open=lambda: os.chdir("elsewhere")))
    assert files_below(home) == files_below(home / "data")


@host
def odd_folder_names():
    for name in "feature%2Flogin", "C# why? 100%", os.fsdecode(b"caf\xe9"):
        before = files_below(Path())
        asyncio.run(work(Path(name)))
        assert files_below(Path()) - before == files_below(Path(name))


# --- the host's own tools ---------------------------------------------------------------------------------------------


@contextmanager
def collector_settings(is_enabled):
    usual, collections = gc.get_threshold(), []
    gc.set_threshold(50_000_000, 7, 9)
    gc.callbacks.append(lambda phase, info: collections.append(info))
    if not is_enabled:
        gc.disable()
    yield
    assert gc.get_threshold() == (50_000_000, 7, 9)
    assert gc.isenabled() == is_enabled
    assert not collections
    gc.callbacks.pop()
    gc.set_threshold(*usual)
    gc.enable()


@host
def own_collector_settings():
    for is_enabled in True, False:
        with collector_settings(is_enabled):
            asyncio.run(work())


@host
def profilers():
    with cProfile.Profile() as profile:
        asyncio.run(work())
    assert any(getattr(each.code, "co_name", "") == "as_a_client" for each in profile.getstats())

    def hook(*_):
        pass

    sys.setprofile(hook)
    asyncio.run(work())
    assert sys.getprofile() is hook
    sys.setprofile(None)


@host
def prometheus_variables():
    """The test has set ``PROMETHEUS_MULTIPROC_DIR`` to a folder that does not exist."""
    asyncio.run(work())
    assert not Path(os.environ["PROMETHEUS_MULTIPROC_DIR"]).exists()


@host
def frozen_time():
    async def main():
        await work()
        async with workload.node(OWN_URLS[1], Path("data/shop"), workload.Shop) as raft:
            return await workload.Shop(raft, timeout=60).place("ann", 1)

    with freezegun.freeze_time("2099-01-01", real_asyncio=True):
        placed = asyncio.run(main())
    assert (type(placed), placed) == (datetime, datetime(2099, 1, 1, tzinfo=UTC))


if __name__ == "__main__":
    OWN_URLS = free_urls(2)
    ignored = []
    sys.unraisablehook = ignored.append
    at_start = process_facts.facts()
    HOSTS[sys.argv[1]]()
    assert not (left := process_facts.lasting_changes(at_start)), left
    assert not ignored, [each.exc_value for each in ignored]
