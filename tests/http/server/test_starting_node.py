"""While a starting node reads its data, it answers ``/livez`` and tells clients to ask other nodes."""

import asyncio
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftkit_core import open_raft
from raftkit_core.errors import AddressInUse, StorageError, Unreachable
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.kv import Put
from raftkit_core.types.membership import Node
from raftkit_http import Client
from raftkit_http.api import starting

pytestmark = [pytest.mark.slow, pytest.mark.real_io]


class SlowToOpen(KvStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.may_open: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def open(self, context: Any) -> None:
        await self.may_open
        await super().open(context)


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr(starting, "SILENT_SECONDS", 0)
    return free_ports(1)[0]


def start(port: int, machine: KvStateMachine, **options: Any) -> asyncio.Future[Any]:
    url = f"http://127.0.0.1:{port}"
    return asyncio.ensure_future(open_raft("n1", storage="memory:", network=url, state_machine=machine, **options))


async def status_of(port: int, path: str) -> int:
    """Return the HTTP status of a GET of ``path``. Retries until the port is open."""
    async with asyncio.timeout(60), aiohttp.ClientSession() as session:
        while True:
            try:
                async with session.get(f"http://127.0.0.1:{port}{path}") as response:
                    return response.status
            except aiohttp.ClientConnectorError:
                await asyncio.sleep(0.01)


@pytest.mark.thorough
async def test_a_starting_node_is_alive_and_refuses_everything_else(port: int) -> None:
    machine = SlowToOpen()
    opening = start(port, machine)
    assert [await status_of(port, path) for path in ("/livez", "/readyz", "/v1")] == [200, 503, 503]
    async with Client([f"http://127.0.0.1:{port}"], timeout=1) as client:
        with pytest.raises(Unreachable) as refused:
            await client.status()
        assert refused.value.outcome == "not_applied"
    machine.may_open.set_result(None)
    async with await opening:
        assert [await status_of(port, path) for path in ("/livez", "/v1")] == [200, 200]


async def test_a_failed_start_releases_the_port(port: int) -> None:
    machine = SlowToOpen()
    opening = start(port, machine)
    assert await status_of(port, "/livez") == 200
    machine.may_open.set_exception(StorageError("no disk"))
    with pytest.raises(StorageError, match="no disk"):
        await opening
    socket.create_server(("127.0.0.1", port)).close()


async def test_a_port_in_use_is_reported_when_the_node_begins_to_serve(port: int) -> None:
    machine = SlowToOpen()
    with socket.create_server(("127.0.0.1", port)):
        asyncio.get_running_loop().call_later(0.05, machine.may_open.set_result, None)
        with pytest.raises(AddressInUse):
            await start(port, machine)


@pytest.mark.thorough
async def test_the_event_loop_runs_between_the_batches_of_a_replay(tmp_path: Path) -> None:
    steps: list[str] = []

    class Watched(KvStateMachine):
        def apply(self, entries: Sequence[Any]) -> Any:
            steps.append("batch")
            asyncio.get_running_loop().call_soon(steps.append, "loop")
            return super().apply(entries)

    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    options: dict[str, Any] = {"storage": "sqlite:raft.db", "network": url, "data_dir": tmp_path}
    async with open_raft("n1", state_machine=Watched(), initial_cluster={"n1": Node(url)}, **options) as raft:
        await raft.write(Put("first", b""), timeout=60)
        await raft.client_write_many([Put(f"k{number}", b"") for number in range(200)], timeout=60)
        await raft.write(Put("last", b""), timeout=60)
    steps.clear()
    async with open_raft("n1", state_machine=Watched(), **options):
        assert steps[:6] == ["batch", "loop"] * 3
