"""The calls of a class on each blocking connection can be awaited and cancelled, and keep to their timeout."""

import asyncio
import threading
from contextlib import ExitStack, aclosing, contextmanager, suppress

import pytest
from mailer import Mailer, NoSuchList

from raftkit_core import open_raft, procedure
from raftkit_core.errors import ConfigError, LockHeld, RaftError, WaitTimeout
from raftkit_core.recipes import work_queue
from raftkit_core.testing.ports import free_urls
from raftkit_core.util import waiting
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


@pytest.mark.thorough(unless="^node session$")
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


@pytest.mark.thorough
def test_a_timeout_ends_the_wait_and_loses_neither_command_nor_job(mailer, node):
    sending = mailer.send()
    with frozen(node):
        for call in (mailer.count(), mailer.count().until()):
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


@pytest.fixture
def blocks_for(monkeypatch):
    return lambda seconds: monkeypatch.setattr(waiting, "BLOCKED_SECONDS", seconds)


async def lets_others_run(call):
    turns = []
    asyncio.get_running_loop().call_soon(turns.append, 1)
    await call
    return bool(turns)


@pytest.mark.parametrize(("kind", "arguments"), [("lock", ()), ("semaphore", (1,)), ("elect", ())])
@pytest.mark.thorough(unless="^node-semaphore-arguments1$")
async def test_views_that_await_under_a_blocking_lock_take_turns(connection, kind, arguments):
    async def view():
        with getattr(connection, kind)("a", *arguments, wait=5) as held:
            await Mailer(held).jobs.put("job")
            await Mailer(connection).jobs.take()
            await Mailer(connection).send()
            return await Mailer(connection).count().until()

    assert await asyncio.gather(view(), view(), view()) == [1, 2, 3]


@pytest.mark.thorough
def test_only_the_task_that_holds_a_lock_blocks(connection, blocks_for):
    blocks_for(60)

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


class WaitingMailer(Mailer, name="mailer/1", run_on="leader"):
    @procedure
    async def first_mail(self) -> int:
        return await self.count().until(timeout=20)


async def next_count(mailer):
    async with aclosing(mailer.count().watch()) as counts:
        counts._end_after(20)
        await anext(counts)
        await anext(counts)


async def poll(mailer, wait):
    for _ in range(1000):
        with suppress(WaitTimeout):
            await wait()
        if await mailer.count():
            return
    pytest.fail("no other task has run")


WAITS = {
    "take": lambda mailer: mailer.jobs.take(timeout=20),
    "until": lambda mailer: mailer.count().until(timeout=20),
    "watch": next_count,
    "procedure": lambda mailer: WaitingMailer(mailer._raftkit.connection).first_mail(),
    "short takes": lambda mailer: poll(mailer, lambda: mailer.jobs.take(timeout=0.01)),
    "shorter than a round trip": lambda mailer: poll(mailer, lambda: mailer.count().until(timeout=0.0002)),
}


async def check_that_a_wait_lets_the_loop_run(connection, mailer, wait):
    async def produce():
        await mailer.jobs.put("job")
        await mailer.send()

    with connection.elect("sender"):
        with pytest.raises(TimeoutError) as ended:
            async with asyncio.timeout(0):
                await wait(mailer)
        assert not isinstance(ended.value, WaitTimeout)
    with connection.elect("sender"):
        producing = asyncio.create_task(produce())
        await wait(mailer)
    await producing


@pytest.mark.thorough(unless="^node session-take$")
@pytest.mark.parametrize("wait", WAITS)
async def test_a_long_wait_under_a_blocking_lock_can_time_out_and_lets_its_producer_run(mailer, node, blocks_for, wait):
    blocks_for(0.02)
    await check_that_a_wait_lets_the_loop_run(node, mailer, WAITS[wait])


@pytest.mark.raftkit_node(machine=Mailer)
async def test_a_long_wait_under_a_lock_of_the_fixture_lets_the_loop_run(raftkit_node, blocks_for):
    blocks_for(0.02)
    await check_that_a_wait_lets_the_loop_run(raftkit_node, Mailer(raftkit_node), WAITS["take"])


async def test_the_pause_of_a_failing_take_is_a_wait(node, blocks_for, monkeypatch):
    async def fails():
        with pytest.raises(ConfigError):
            await Mailer(closed).jobs.take()

    monkeypatch.setattr(work_queue, "FAILURE_SECONDS", 0.1)
    with SyncClient([node.url]) as client:
        closed = client.open_session()
    with node.elect("sender"):
        blocks_for(60)
        assert not await lets_others_run(fails())
        blocks_for(0.001)
        assert await lets_others_run(fails())


async def time_out(mailer):
    with pytest.raises(WaitTimeout):
        await mailer.count().until(lambda count: count < 0, timeout=0.3)  # the wait begins after a first read


@pytest.mark.thorough(unless="node")
async def test_calls_that_need_not_wait_block_even_after_a_long_wait(connection, blocks_for):
    blocks_for(0.01)
    with connection.lock("a") as held:
        assert await lets_others_run(time_out(Mailer(connection)))
        for mailer in Mailer(connection), Mailer(held):
            assert not await lets_others_run(mailer.jobs.put("job"))
            assert not await lets_others_run(mailer.jobs.take())
            assert not await lets_others_run(mailer.send())
            assert not await lets_others_run(mailer.count())
            assert not await lets_others_run(mailer.count().until())
            async with aclosing(mailer.count().watch()) as counts:
                assert not await lets_others_run(anext(counts))


@pytest.mark.thorough
async def test_each_lock_has_its_own_time_and_a_wait_counts_for_all_locks(connection, blocks_for):
    mailer = Mailer(connection)
    blocks_for(60)
    with connection.elect("outer"):
        with connection.lock("inner"):
            assert not await lets_others_run(time_out(mailer))
        blocks_for(0.001)
        assert await lets_others_run(time_out(mailer))
        waiting.count_wait(60)
        blocks_for(60)
        with connection.lock("inner"):
            assert not await lets_others_run(time_out(mailer))
        assert await lets_others_run(time_out(mailer))


@pytest.mark.thorough(unless="node")
async def test_a_view_that_asks_for_the_lock_during_a_long_wait_is_refused(connection, blocks_for):
    async def view(work):
        with connection.lock("a", wait=20):
            return await work()

    async def second_view():
        with pytest.raises(LockHeld, match="another task") as refused:
            await view(pytest.fail)
        assert "async with" in refused.value.hint
        await Mailer(connection).send()

    blocks_for(0.01)
    assert await asyncio.gather(view(lambda: Mailer(connection).count().until(timeout=20)), second_view()) == [1, None]
