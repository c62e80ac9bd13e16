"""What a client leaves behind when the task that closes it is cancelled."""

from __future__ import annotations

import asyncio
from itertools import count
from pathlib import Path

import pytest
from library_nodes import cluster

from raftkit_core.errors import ConfigError
from raftkit_http import Client, HttpClusterClient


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


@pytest.mark.parametrize(
    ("kind", "use"), [(HttpClusterClient, write), (Client, write), (Client, keep_a_session), (Client, lock)]
)
async def test_a_close_cancelled_at_any_step_leaves_no_task_and_no_connection(tmp_path: Path, kind, use) -> None:
    async with cluster(tmp_path, machine="kv") as nodes:
        for steps in count(1):
            client = await kind([nodes.urls["n1"]]).__aenter__()
            http = client._http()
            await use(client)
            closing = asyncio.create_task(client.__aexit__(None, None, None))
            for _ in range(steps):
                await asyncio.sleep(0)
            was_running = closing.cancel()
            await asyncio.wait([closing])
            assert closing.cancelled() == was_running, steps
            assert (http.closed, tasks_of_clients()) == (True, set()), steps
            with pytest.raises(ConfigError, match="not open"):
                await write(client)
            if not was_running:
                break
        assert steps > 1
