"""The calls of a class on each blocking connection can be awaited and cancelled, and keep to their timeout."""

import asyncio
import threading
from contextlib import ExitStack, contextmanager

import pytest
from mailer import Mailer, NoSuchList

from raftkit_core import open_raft
from raftkit_core.errors import RaftError, WaitTimeout
from raftkit_core.testing.ports import free_urls
from raftkit_http import SyncClient

pytestmark = [pytest.mark.slow, pytest.mark.real_io]


@pytest.fixture
def node(tmp_path):
    (url,) = free_urls(1)
    with open_raft("n1", network=url, state_machine=Mailer, data_dir=tmp_path) as node:
        node.initialize(["n1"])
        node.url = url
        yield node


@pytest.fixture(params=["node", "node session", "node term", "client", "client session", "client lock"])
def mailer(request, node):
    owner, _, kind = request.param.partition(" ")
    with ExitStack() as stack:
        connection = node if owner == "node" else stack.enter_context(SyncClient([node.url]))
        within = {"session": connection.open_session, "term": node.leadership, "lock": lambda: connection.lock("a")}
        mailer = Mailer(stack.enter_context(within[kind]()) if kind else connection)
        assert mailer.count().result() == 0
        yield mailer


@contextmanager
def frozen(node):
    thawed = threading.Event()
    node._thread.call_soon(lambda: thawed.wait(20))
    try:
        yield
    finally:
        thawed.set()


async def test_other_tasks_run_beside_an_awaited_call(mailer, node):
    with frozen(node):
        calls = asyncio.gather(mailer.send(), mailer.count().until(), mailer.jobs.take())
        await asyncio.sleep(0.05)
        assert not calls.done()
    await mailer.jobs.put("first")
    sent, count, job = await calls
    assert (sent, count, job.item) == (1, 1, "first")
    assert await anext(mailer.count().watch()) == 1
    with pytest.raises(NoSuchList):
        await mailer.send("secret list")
    with pytest.raises(WaitTimeout):
        await mailer.jobs.take(timeout=0.05)

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(mailer.jobs.take(), 0.1)
    await mailer.jobs.put("second")
    assert mailer.jobs.take(timeout=0).result().item == "second", "as in a notebook"


def test_a_timeout_ends_the_wait_and_loses_neither_command_nor_job(mailer, node):
    sending = mailer.send()
    with frozen(node):
        for call in (sending, sending, mailer.count(), mailer.count().until()):
            with pytest.raises(TimeoutError):
                call.result(timeout=0.02)
    assert sending.result() == mailer.count().result(timeout=5) == 1

    taking = mailer.jobs.take()
    with pytest.raises(TimeoutError):
        taking.result(timeout=0.1)
    mailer.jobs.put("job").result(timeout=5)
    with frozen(node), pytest.raises(TimeoutError):
        taking.result(timeout=0.02)
    job = taking.result(timeout=5)
    assert (job.item, job.attempt) == ("job", 1)


async def test_closing_the_client_ends_an_awaited_call(node):
    with SyncClient([node.url]) as client:
        waiting = asyncio.ensure_future(Mailer(client).count().until())
        await asyncio.sleep(0.1)
    with pytest.raises(RaftError):
        await asyncio.wait_for(waiting, 10)


@pytest.fixture(params=["node", "client"])
def connection(request, node):
    with SyncClient([node.url]) as client:
        yield node if request.param == "node" else client


async def lets_others_run(call):
    turns = []
    asyncio.get_running_loop().call_soon(turns.append, 1)
    await call
    return bool(turns)


@pytest.mark.parametrize(("kind", "arguments"), [("lock", ()), ("semaphore", (1,)), ("elect", ())])
async def test_views_that_await_under_a_blocking_lock_take_turns(connection, kind, arguments):
    async def view():
        with getattr(connection, kind)("a", *arguments, wait=5) as held:
            await Mailer(held).jobs.put("job")
            await Mailer(connection).jobs.take()
            await Mailer(connection).send()
            return await Mailer(connection).count().until()

    assert await asyncio.gather(view(), view(), view()) == [1, 2, 3]


def test_only_the_task_that_holds_a_lock_blocks(connection):
    async def wait():
        with pytest.raises(WaitTimeout):
            await Mailer(connection).count().until(timeout=0.1)

    async def main():
        assert await lets_others_run(wait())
        with connection.lock("inner"):
            assert not await lets_others_run(wait())
            assert await asyncio.create_task(lets_others_run(wait()))
        with connection.register("web", b""):
            assert await lets_others_run(wait())

    with connection.lock("outer"):
        asyncio.run(main())
