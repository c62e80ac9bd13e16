"""The most channels that clients can open, on connections that do not read, cost a node bounded memory and steps."""

import asyncio
from contextlib import AsyncExitStack, suppress

import aiohttp
import pytest

from raftkit_http.api.middleware import ApiLimits
from raftkit_http.protocol.schema import CHANNEL_QUERY_CHARS
from suites.limits import stored_data as data
from suites.limits.rows import ILLEGAL_SIZES, Case
from suites.limits.sending import FRAMINGS, pack, session
from suites.limits.test_every_request_is_bounded import (  # noqa: F401 - fixtures
    judge,
    msgpack_of,
    needs_linux,
    node_with,
    node_with_tokens,
    step_limit,
)

pytestmark = [needs_linux, pytest.mark.process, pytest.mark.parametrize("framing", FRAMINGS)]

MOST = 4 * ApiLimits().max_watches
CONNECTIONS = 8


def opens(query, count=MOST):
    return [pack([number, "watch", [query, ""]]) for number in range(1, count + 1)]


def puts(size, count):
    return [("/v1/write", {"put": {"key": "new", "value": "v" * size}})] * count


ROWS = {
    # What each connection sends, the writes that follow, whether the connections read, and the limit in MiB.
    "more than are served": (opens("prefix=new", 2 * MOST), [], False, 384),
    "refused ones": (opens("a=" + "a" * (CHANNEL_QUERY_CHARS - 2), MOST // 2), [], False, 192),
    "opened and closed": ([each for opening in opens("", MOST) for each in (opening, None)], [], False, 384),
    "small events, unread": (opens("prefix=new", MOST // CONNECTIONS), puts(4000, 40), False, 640),
    "medium events, unread": (opens("prefix=new", MOST // CONNECTIONS), puts(60_000, 5), False, 640),
    "large events, unread": (opens("prefix=new", MOST // CONNECTIONS), puts(1_000_000, 3), False, 640),
    "windows that are never renewed": (opens("prefix=new", 50), puts(60_000, 50), True, 256),
}


@pytest.fixture(params=["open", "with a token"])
def node_and_headers(request):
    if request.param == "open":
        return request.getfixturevalue("node_with")("kv"), {}
    return request.getfixturevalue("node_with_tokens")


async def load(node, headers, framing, frames, writes, reads):
    async def send(connection):
        with suppress(ConnectionError):
            for number, frame in enumerate(frames):
                await connection.send(frame or pack([number // 2 + 1, "watch", None]))

    async def read(connection):
        while await connection.receive():
            pass

    async with AsyncExitStack() as stack, session() as http, asyncio.TaskGroup() as tasks:
        connections = [
            await stack.enter_async_context(framing(node.url, headers, version=3)) for _ in range(CONNECTIONS)
        ]
        running = [tasks.create_task(work(each)) for each in connections for work in (send, read)[: 1 + reads]]
        await node.until_idle()
        for path, body in writes:
            async with http.post(node.url + path, json=body, headers=headers) as response:
                assert response.status == 200, await response.text()
        await node.until_idle()
        async with http.get(f"{node.url}/v1/kv/absent", headers=headers) as response:
            assert response.status == 404, "other clients are still served"
        for task in running:
            task.cancel()
    await node.until_idle()
    return set()


@pytest.mark.parametrize("name", ROWS)
async def test_the_most_channels(node_and_headers, framing, name):
    *work, memory_mib = ROWS[name]
    node, headers = node_and_headers
    await judge(node, name, lambda _: load(node, headers, framing, *work), Case(), memory_mib, always_collects=True)


async def test_the_largest_revision_on_the_most_channels(node_with, framing):  # noqa: F811
    work = opens("prefix=many", MOST // CONNECTIONS), [("/v1/delete-range", {"prefix": "many"})], False
    node, case = node_with("kv"), Case(needs=(data.many_keys,), deletes=True, at_once=MOST)
    await judge(node, "the largest revision", lambda _: load(node, {}, framing, *work), case, always_collects=True)


async def test_illegal_frames_of_channels(node_and_headers, framing):
    for size in ILLEGAL_SIZES:
        for label, value in msgpack_of(size).items():
            work = [pack([1, "watch", value])], [], True
            await judge(
                node_and_headers[0], label, lambda _, work=work: load(*node_and_headers, framing, *work), Case()
            )


async def test_no_channel_opens_without_a_token(node_with_tokens, framing):  # noqa: F811
    with pytest.raises((AssertionError, aiohttp.WSServerHandshakeError), match="401"):
        async with framing(node_with_tokens[0].url, version=3):
            pass
