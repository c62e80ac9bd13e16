"""A client whose close is cancelled, and a node that closes a client's WebSocket while requests are under way."""

import asyncio
from itertools import count
from pathlib import Path

import pytest
from cancelling import ScopeCanceller
from library_nodes import cluster

from raftkit_core.errors import ConfigError, OutcomeUnknown
from raftkit_http import Client
from raftkit_http.api.middleware import ApiLimits
from raftkit_http.client.base import HttpClusterClient
from raftkit_http.client.exchange import Connections, Outgoing, exchange
from raftkit_http.routes.frame_server import FrameServer

pytestmark = pytest.mark.slow


def tasks_of_clients() -> set[str]:
    """The running tasks whose code belongs to a client, its sessions or its locks."""
    codes = [task.get_coro().cr_code for task in asyncio.all_tasks()]
    return {code.co_qualname for code in codes if "client" in Path(code.co_filename).with_suffix("").parts[-2:]}


async def write(client: Client) -> None:
    await client.kv_put("k", b"v")


async def keep_a_session(client: Client) -> None:
    session = await client.open_session()
    await session.kv_put("k", b"v")


async def lock(client: Client) -> None:
    async with client.lock("report"):
        await write(client)


@pytest.mark.real_io
@pytest.mark.parametrize(
    ("kind", "use"), [(HttpClusterClient, write), (Client, write), (Client, keep_a_session), (Client, lock)]
)
@pytest.mark.thorough
async def test_a_close_cancelled_at_any_step_leaves_no_task_and_no_connection(
    tmp_path: Path, kind, use, canceller
) -> None:
    async with cluster(tmp_path, machine="kv") as nodes:
        for steps in count(1):
            client = await kind([nodes.urls["n1"]]).__aenter__()
            http = client._http()
            await use(client)
            closing = canceller.start(client.__aexit__(None, None, None))
            for _ in range(steps):
                await asyncio.sleep(0)
            was_running = not closing.done()
            await canceller.end(closing)
            # A scope does not cancel a task whose last await has ended already.
            assert closing.cancelled() == was_running or isinstance(canceller, ScopeCanceller), steps
            assert (http.closed, tasks_of_clients()) == (True, set()), steps
            with pytest.raises(ConfigError, match="not open"):
                await write(client)
            if not was_running:
                break
        assert steps > 1


async def test_a_retry_while_the_connections_close_gets_a_typed_error(api_node, monkeypatch) -> None:
    async with api_node() as node, Client([node.url], discover=False) as client:
        session, close = client._http(), Connections.close

        async def close_and_retry(pool: Connections, **options) -> None:
            await close(pool, **options)
            with pytest.raises(ConfigError, match="closed"):
                await exchange(session, node.url, Outgoing(method="GET", path="/v1/status"), dict, timeout=1)

        monkeypatch.setattr(Connections, "close", close_and_retry)
    assert session.closed


async def test_a_write_that_crosses_the_shutdown_of_a_node_goes_to_the_next(api_node, monkeypatch) -> None:
    async with api_node() as first, api_node() as second, Client([first.url, second.url], discover=False) as client:
        await client.kv_put("before", b"v")
        arrived = asyncio.Event()

        def never_take(*_: object) -> None:
            arrived.set()

        monkeypatch.setattr(FrameServer, "_take", never_take)
        writing = asyncio.create_task(client.kv_put("crossing", b"v"))
        await arrived.wait()
        monkeypatch.undo()
        await first.api.close()
        await writing
        assert (list(first.data), list(second.data)) == (["before"], ["crossing"])


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_write_that_a_stopping_node_has_not_answered_is_not_repeated(
    api_node, monkeypatch, is_cancelled: bool
) -> None:
    async with (
        api_node(limits=ApiLimits(close_timeout=0.05)) as first,
        api_node() as second,
        Client([first.url, second.url], discover=False) as client,
    ):
        done = asyncio.Event()
        respond = FrameServer._respond

        async def apply_and_hang(*arguments: object) -> None:
            await respond(*arguments)
            done.set()
            await asyncio.Event().wait()

        await client.kv_put("before", b"v")
        first.api.node.write_at_once = lambda *_: None  # so that the write gets a task
        monkeypatch.setattr(FrameServer, "_respond", apply_and_hang)
        writing = asyncio.create_task(client.kv_put("applied", b"v"))
        await done.wait()
        for task in first.api.changes if is_cancelled else ():
            task.cancel()
        await first.api.close()
        with pytest.raises(OutcomeUnknown):
            await writing
        assert (list(first.data), list(second.data)) == (["applied", "before"], [])
