"""The bytes that clients occupy in a node are limited, and are released when a request ends."""

import asyncio
import logging
from typing import Any

import pytest

from raftkit_core.errors import Overloaded
from raftkit_core.testing.cluster import memory_cluster
from raftkit_http.api.groups import GroupApis
from raftkit_http.api.middleware import ApiLimits, Call, ClientApi
from raftkit_http.server.byte_budget import ByteBudget

BODY = b"v" * 90_000


async def is_empty(budget: ByteBudget) -> None:
    async with asyncio.timeout(60):
        while budget.used_bytes:  # noqa: ASYNC110 (what is waited for is plain data)
            await asyncio.sleep(0.001)


async def half_a_body(port: int) -> asyncio.StreamWriter:
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"PUT /v1/kv/half HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(BODY))
    writer.write(BODY[: len(BODY) // 2])
    return writer


async def test_a_body_over_the_byte_budget_is_refused_until_the_budget_is_released(api_node: Any) -> None:
    limits = ApiLimits(max_received_bytes=100_000, patience=0.01)
    async with api_node(limits=limits) as node:
        leaving = await half_a_body(node.server.port)
        async with asyncio.timeout(60):
            while not node.api.received.used_bytes:  # noqa: ASYNC110 (what is waited for is plain data)
                await asyncio.sleep(0.001)
        for _ in range(2):
            status, answer = await node.ask("PUT", "/v1/kv/k", data=BODY)
            assert (status, answer["error"]["code"], answer["error"]["outcome"]) == (503, "OVERLOADED", "not_applied")
        assert (await node.ask("PUT", "/v1/kv/small", data=b"v"))[0] == 200
        leaving.close()
        await is_empty(node.api.received)
        assert (await node.ask("PUT", "/v1/kv/k", data=BODY))[0] == 200
        assert list(node.data) == ["k", "small"]


async def test_a_disconnect_during_the_body_is_not_a_server_error(
    api_node: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async with api_node() as node:
        leaving = await half_a_body(node.server.port)
        async with asyncio.timeout(60):
            while not node.api.received.used_bytes:  # noqa: ASYNC110 (what is waited for is plain data)
                await asyncio.sleep(0.001)
        leaving.close()
        await is_empty(node.api.received)
        assert node.written == []
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_a_refusal_reaches_a_client_that_reads_only_after_it_has_sent_everything(api_node: Any) -> None:
    limits = ApiLimits(max_received_bytes=100_000, patience=0.01)
    async with api_node(limits=limits) as node:
        leaving = await half_a_body(node.server.port)
        reader, writer = await asyncio.open_connection("127.0.0.1", node.server.port)
        size = 2 * 1024 * 1024
        writer.write(b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % size)
        for _ in range(32):
            writer.write(b"v" * (size // 32))
            await writer.drain()
        assert b" 503 " in await asyncio.wait_for(reader.readline(), 60)
        writer.close()
        leaving.close()


async def test_a_write_over_the_byte_budget_is_not_proposed(api_node: Any) -> None:
    async with api_node(limits=ApiLimits(max_writing_bytes=100_000, patience=0.01)) as node:
        node.log.hold = asyncio.Event()
        first = asyncio.create_task(node.ask("PUT", "/v1/kv/first", data=BODY))
        await asyncio.wait_for(node.log.arrived.wait(), 60)
        status, answer = await node.ask("PUT", "/v1/kv/second", data=BODY)
        assert (status, answer["error"]["code"], answer["error"]["outcome"]) == (503, "OVERLOADED", "not_applied")
        node.log.hold.set()
        assert (await first)[0] == 200
        assert list(node.data) == ["first"]
        await is_empty(node.api.writing)


async def test_a_write_is_refused_on_a_busy_node_after_half_of_its_timeout(
    api_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = Call.body

    async def slow_body(self: Call, limit_bytes: int) -> bytes:
        self._half_time = self.remaining + 1  # as if the body had taken more than half of the time
        return await read(self, limit_bytes)

    monkeypatch.setattr(Call, "body", slow_body)
    async with api_node() as node:
        assert (await node.ask("PUT", "/v1/kv/k", data=b"1"))[0] == 200
        node.api.writing.occupy("others", node.api.limits.max_writing_bytes * 5 // 8)
        status, answer = await node.ask("PUT", "/v1/kv/k", data=b"2")
        assert (status, answer["error"]["code"], answer["error"]["outcome"]) == (503, "OVERLOADED", "not_applied")
        assert len(node.written) == 1


async def test_an_address_may_use_three_quarters_of_a_budget_and_any_size_fits_an_unused_budget() -> None:
    budget = ByteBudget(100, "held")
    assert budget.take("a", 500)
    assert not budget.take("b", 1)
    budget.release("a", 500)
    assert [budget.take("a", 50), budget.take("a", 30), budget.take("a", 25), budget.take("b", 25)] == [
        True,
        False,
        True,
        True,
    ]
    assert budget.used_bytes == 100


async def test_waiters_are_admitted_in_order_and_round_robin_by_address() -> None:
    budget, order = ByteBudget(10, "held"), list[str]()

    async def hold(host: str, name: str) -> None:
        await budget.wait(host, 10, 60)
        order.append(name)
        await asyncio.sleep(0)
        budget.release(host, 10)

    assert budget.take("c", 10)
    waiting = [asyncio.create_task(hold(name[0], name)) for name in ("a1", "a2", "a3", "b1")]
    await asyncio.sleep(0)
    assert not budget.take_next("b", 1)
    budget.release("c", 10)
    await asyncio.gather(*waiting)
    assert order == ["a1", "b1", "a2", "a3"]
    assert budget.used_bytes == 0


async def test_a_waiter_that_gives_up_unblocks_the_next() -> None:
    budget = ByteBudget(10, "held")
    assert budget.take("a", 6)
    large = asyncio.create_task(budget.wait("b", 8, 0.001))
    small = asyncio.create_task(budget.wait("c", 4, 60))
    with pytest.raises(Overloaded, match="10 bytes are held; the limit is 10"):
        await large
    await small
    assert budget.used_bytes == 10


async def test_a_waiter_cancelled_at_admission_releases_its_bytes() -> None:
    budget = ByteBudget(10, "held")
    assert budget.take("a", 10)
    waiting = asyncio.create_task(budget.wait("b", 10, 60))
    await asyncio.sleep(0)
    budget.release("a", 10)
    waiting.cancel()
    await asyncio.wait([waiting])
    assert waiting.cancelled()
    assert budget.used_bytes == 0


async def test_no_list_is_made_for_a_client_that_has_left(api_node: Any) -> None:
    async with api_node(machine="plugin-kv") as node:
        reads = node.record("read")
        node.api.reading.occupy("another", 2**30)
        _, leaving = await asyncio.open_connection("127.0.0.1", node.server.port)
        leaving.write(b"GET /v1/kv?consistency=stale&timeout_ms=60000 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        async with asyncio.timeout(60):
            while not node.api.requests.count:  # noqa: ASYNC110 (what is waited for is plain data)
                await asyncio.sleep(0.001)
            leaving.close()
            while node.server.listener.connections:  # noqa: ASYNC110 (what is waited for is plain data)
                await asyncio.sleep(0.001)
        node.api.reading.release("another", 2**30)
        async with asyncio.timeout(60):
            while node.api.requests.count:  # noqa: ASYNC110 (what is waited for is plain data)
                await asyncio.sleep(0.001)
        assert reads == []


async def test_groups_of_one_process_share_the_byte_budget() -> None:
    async with memory_cluster(2, initialize=False) as cluster:
        one, other = map(ClientApi, cluster.rafts.values())
    apis = GroupApis([])
    apis.add("a", one)
    apis.add("b", other)
    for budget, shared in ((one.received, other.received), (one.writing, other.writing), (one.unsent, other.unsent)):
        assert budget.take("here", 5)
        assert shared.used_bytes == 5
