"""With TLS, the members refuse a removed node. That says nothing about the rights of its clients."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp
import msgspec
import pytest
from served_gateway import b64

from raftkit_core import Node, open_raft
from raftkit_core.errors import AccessDenied, QuorumNotEnough, RaftError
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client

pytestmark = pytest.mark.slow


class Knock(msgspec.Struct, tag="door/knock"):
    pass


def door(host):
    async def refuse(operation, timeout):
        await host.leadership(timeout)
        raise AccessDenied("the door stays shut")

    host.handle(Knock, refuse, bool)


@pytest.fixture(params=["call", "handshake"])
def is_connected(request):
    """Whether the removed node has connections to the leader. The parameter says what is refused."""
    return request.param != "handshake"


@asynccontextmanager
async def two_nodes(authority):
    """Yield the leader n1, the learner n2, and the URLs for their clients."""
    urls = free_urls(4)
    nodes = [Node(peer.replace("http", "https"), client) for peer, client in (urls[:2], urls[2:])]
    async with AsyncExitStack() as stack:
        rafts = []
        for name, node in zip(("n1", "n2"), nodes, strict=True):
            options = {"network": f"{node.peer}?clients={node.client}&etcd_api=true", "security": authority.node(name)}
            rafts.append(
                await stack.enter_async_context(open_raft(name, storage="memory:", services=[door], **options))
            )
        await rafts[0].initialize({"n1": nodes[0]})
        await rafts[0].kv_put("key", b"before")
        await rafts[0].add_learner("n2", nodes[1])
        yield *rafts, [node.client for node in nodes]


async def remove(leader, removed, is_connected):
    if is_connected:
        await removed.kv_put("other", b"")
        await removed.kv_get("other")
    await leader.admin.remove_nodes(["n2"])


@pytest.mark.parametrize("retry_writes", [False, pytest.param(True, marks=pytest.mark.thorough)])
async def test_a_client_goes_on_at_another_node(authority, is_connected, retry_writes):
    async with two_nodes(authority) as (leader, removed, urls), AsyncExitStack() as stack:
        writer, reader = [await stack.enter_async_context(Client(urls[::-1], retry_writes=retry_writes)) for _ in "wr"]
        await remove(leader, removed, is_connected)
        _, found = await asyncio.gather(writer.kv_put("new", b"after"), reader.kv_get("key"))
        assert (found.value, (await leader.kv_get("new")).value) == (b"before", b"after")


@pytest.mark.thorough(only="handshake")
async def test_each_api_says_that_nothing_has_happened_and_that_a_retry_may_help(authority, is_connected):
    async def ask(method, path, **body):
        async with http.request(method, urls[1] + path, **body) as response:
            return response.status, await response.json()

    async with two_nodes(authority) as (leader, removed, urls), aiohttp.ClientSession() as http:
        await remove(leader, removed, is_connected)
        answers = await asyncio.gather(
            ask("GET", "/v1/kv/key"),
            ask("PUT", "/v1/kv/key", data=b"after"),
            ask("POST", "/v3/kv/range", json={"key": b64("key")}),
            ask("POST", "/v3/kv/put", json={"key": b64("key"), "value": b64("after")}),
            ask("POST", "/v3/lease/grant", json={"TTL": 60}),
            *(refusal(call) for call in (removed.kv_get("key", timeout=0.3), removed.kv_put("key", b"", timeout=0.3))),
        )
        assert [status for status, _ in answers[:5]] == [503] * 5, answers
        for _, body in answers[:2]:
            assert (body["error"]["retryable"], body["error"]["outcome"]) == (True, "not_applied")
        assert [body["code"] for _, body in answers[2:5]] == [14] * 3
        for error in answers[5:]:
            assert (type(error), error.outcome) == (QuorumNotEnough, "not_applied")
            assert "n2 is not a member" in error.message
        assert (await leader.kv_get("key")).value == b"before"


async def refusal(call):
    with pytest.raises(RaftError) as raised:
        await call
    return raised.value


async def test_a_refusal_by_a_service_of_the_leader_reaches_its_caller(authority):
    async with two_nodes(authority) as (_, follower, _):
        with pytest.raises(AccessDenied, match="the door stays shut"):
            await follower.call(Knock())
