"""An exception at any step of acquiring and releasing leaks no lock, and lets no two holders overlap.

Python runs signal handlers when a function begins and after a call returns. These tests raise at each such step in
turn, also within the standard library. The exception and the lock object stay alive, so no garbage collection helps.
"""

import asyncio
import gc
import sys
import threading
import time
from inspect import CO_COROUTINE, CO_GENERATOR
from itertools import count

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client, SyncClient

# An interrupted caller may have created a coroutine that it never starts. It may also be interrupted in a finalizer,
# where Python only reports the exception.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings(
        "ignore:coroutine .* was never awaited", "ignore:(?s).*Injected:pytest.PytestUnraisableExceptionWarning"
    ),
]
SLOW = pytest.mark.process
CASES = pytest.mark.parametrize(
    ("form", "is_taken"),
    [
        ("with", False),
        ("with", True),
        pytest.param("acquire", False, marks=SLOW),
        pytest.param("acquire", True, marks=SLOW),
        ("register", False),
    ],
)


class Injected(BaseException):
    pass


class Injection:
    def __init__(self, step, counts=lambda frame: True):
        self.left, self.counts, self.error = step, counts, None

    def __call__(self, frame, event, _):
        is_suspension = event == "return" and frame.f_code.co_flags & (CO_COROUTINE | CO_GENERATOR)
        if (
            event in ("call", "return", "c_return")
            and not is_suspension
            and frame.f_code.co_filename != __file__
            and self.counts(frame)
        ):
            self.left -= 1
            if self.left < 0:
                self.error = Injected(f"{event} in {frame}")
                raise self.error

    def __enter__(self):
        sys.setprofile(self)

    def __exit__(self, kind, error, trace):
        sys.setprofile(None)
        return error is self.error


@pytest.fixture(autouse=True)
def _collect_only_at_the_end():
    gc.disable()
    yield
    gc.enable()
    gc.collect(1)


@pytest.fixture(scope="module")
def node():
    (url,) = free_urls(1)
    with open_raft("n1", storage="memory:", snapshots="memory:", network=url) as raft:
        raft.initialize({"n1": Node(url)})
        with raft.lock("first", wait=60):
            pass
        yield raft, url


def tokens(status):
    return [holder.token for line in status.lines for holder in line.holders]


def attempt(lock, form, injection, work):
    try:
        with injection:
            if form == "acquire":
                work(lock.acquire())
                lock.release()
            else:
                with lock as held:
                    work(held)
    finally:
        if form == "acquire":
            lock.release()


async def attempt_in_task(lock, form, injection, work):
    try:
        with injection:
            if form == "acquire":
                await work(await lock.acquire())
                await lock.release()
            else:
                async with lock as held:
                    await work(held)
    finally:
        if form == "acquire":
            await lock.release()


@CASES
@pytest.mark.parametrize("way", [pytest.param("SyncClient", marks=SLOW), "SyncRaft"])
@pytest.mark.thorough
def test_an_exception_at_any_step_of_a_thread_leaks_no_lock(node, way, form, is_taken):
    raft, url = node

    def work(held):
        injection = sys.getprofile()
        sys.setprofile(None)
        assert held.is_valid if form == "register" else tokens(raft.list_places()) == [held.token]
        sys.setprofile(injection)

    def rival(inside, done):
        with raft.lock("job", wait=20) as held:
            inside.set()
            while not raft.list_places().waiting and not done.wait(0.001):
                pass
            assert tokens(raft.list_places()) == [held.token]

    with SyncClient([url]) as remote:
        client = remote if way == "SyncClient" else raft
        lock = client.register("job", b"") if form == "register" else client.lock("job", wait=20)
        for step in count():
            injection, inside, done = Injection(step), threading.Event(), threading.Event()
            other = threading.Thread(target=rival if is_taken else lambda *_: inside.set(), args=(inside, done))  # noqa: B023
            other.start()
            inside.wait(20)
            attempt(lock, form, injection, work)
            done.set()
            other.join()
            with client.lock("later"):  # once this lock is granted, all earlier requests have arrived
                pass
            for _ in range(20_000):
                if not raft.list_places().names:
                    break
                time.sleep(0.001)
            assert not raft.list_places().names, injection.error
            if injection.error is None:
                break
    print(step, "steps")
    assert step > 100


def in_lock_code(frame):
    """Whether ``frame`` runs lock code. The transport and the node are left out because other tasks share them; the
    cancellation cases interrupt those parts."""
    return frame.f_globals.get("__name__", "").removeprefix("raftkit_core.") in (
        "locks.api",
        "locks.client",
        "locks.exit_guard",
        "util.cancel_scope",
    )


@CASES
@pytest.mark.parametrize(
    ("way", "how"),
    [
        pytest.param("Client", "raise", marks=SLOW),  # runs the same lock code as the Raft case
        ("Client", "cancel"),
        pytest.param("Raft", "raise", marks=pytest.mark.virtual_time),
        pytest.param("Raft", "cancel", marks=pytest.mark.virtual_time),
    ],
)
@pytest.mark.thorough(keep_one_in=5)
async def test_an_exception_at_any_step_of_a_task_leaks_no_lock(node, way, how, form, is_taken):
    async with Client([node[1]]) if way == "Client" else memory_cluster(1) as opened:
        client = opened if way == "Client" else await opened.leader()
        lock = client.register("job", b"") if form == "register" else client.lock("job", wait=20)
        rival = client.lock("job", wait=20)

        async def places():
            return node[0].list_places() if way == "Client" else await client.list_places()

        async def work(held):
            assert held.is_valid if form == "register" else tokens(await places()) == [held.token]
            assert not rival_works

        for step in count():
            if rival_works := is_taken:
                await rival.acquire()
            injection = Injection(
                step,
                lambda frame: how == "raise" and in_lock_code(frame) and asyncio.current_task() is task,  # noqa: B023
            )
            task = asyncio.create_task(attempt_in_task(lock, form, injection, work))
            releasing = None
            for turn in count():
                if task.done():
                    break
                if how == "cancel" and turn == step:
                    task.cancel()
                if (await places()).waiting and rival_works:
                    rival_works, releasing = False, asyncio.create_task(rival.release())
                await asyncio.sleep(0 if turn < 200 else 0.01)
            await (releasing or rival.release())
            if not task.cancelled():
                task.result()
            async with client.lock("later"):  # once this lock is granted, all earlier requests have arrived
                pass
            for _ in range(5_000):
                if not (await places()).names:
                    break
                await asyncio.sleep(0.001)
            assert not (await places()).names, (step, injection.error)
            if injection.error is None and not task.cancelled():
                break
    print(step, "steps")
    assert step > (50 if how == "raise" else 2)


@pytest.mark.virtual_time
async def test_an_exception_in_the_task_that_sends_the_release_frees_the_lock(monkeypatch):
    async def interrupted(*_):
        raise Injected

    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        monkeypatch.setattr(raft._services.held_locks.calls, "leave", interrupted)
        async with raft.lock("job"):
            pass
        await asyncio.sleep(1)
        assert not (await raft.list_places()).names
