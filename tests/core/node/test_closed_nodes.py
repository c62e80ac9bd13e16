"""A node that has ended keeps nothing."""

import gc
import subprocess
import sys
import weakref

import aiohttp
import pytest
from waiting import eventually

from raftkit_core import Node, open_raft
from raftkit_core.errors import StorageLocked
from raftkit_core.testing.conformance.kit import check_released, resources
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client

pytestmark = pytest.mark.slow

FORGETFUL = """
import asyncio, sys
from raftkit_core import Node, open_raft

ending, storage, machine, url = sys.argv[1:]

async def run():
    choices = dict(network=url, storage=storage, state_machine=machine, data_dir=".")
    raft = await open_raft("n1", initial_cluster={"n1": Node(url)}, **choices)
    print(await raft.kv_get("key", timeout=30) is not None)
    await raft.kv_put("key", b"", timeout=30)
    return raft

if ending == "asyncio.run":
    first = asyncio.run(run())
else:
    loop = asyncio.new_event_loop()
    first = loop.run_until_complete(run())
    loop.close()
    asyncio.run(first.shutdown())
asyncio.run(run())
asyncio.run(first.shutdown())
"""


def lone(url, folder, **options):
    return open_raft("n1", network=url, data_dir=folder, initial_cluster={"n1": Node(url)}, **options)


@pytest.mark.thorough
@pytest.mark.parametrize("count", [3, 100])
@pytest.mark.parametrize("is_group", [False, True], ids=["nodes", "groups"])
async def test_no_state_thread_file_or_metric_stays(is_group, count, tmp_path):
    shared, own = (f"http://127.0.0.1:{port}" for port in free_ports(2))

    async def metrics(url):
        async with aiohttp.ClientSession() as http, http.get(f"{url}/metrics") as response:
            return await response.text()

    async def life(url, group):
        async with lone(url, tmp_path / group, group=group) as raft, Client([url], group=group, timeout=30) as client:
            await client.kv_put("key", b"", ttl=100)
            async with client.lock("lock"):
                await client.status()
            assert "raftkit_" in await metrics(url)
            return weakref.ref(raft.machine)

    before = resources(tmp_path)
    async with lone(shared, tmp_path / "lasting"):
        machines = [await life(shared if is_group else own, f"passing{number}") for number in range(count)]
        assert "passing" not in await metrics(shared)
        await eventually(lambda: gc.collect() >= 0 and not any(machine() for machine in machines))  # timers must end
    await check_released(tmp_path, before)


@pytest.mark.parametrize(("storage", "machine"), [("segments:log", "kv"), ("sqlite:raft.db", "sqlite-kv")])
@pytest.mark.parametrize("ending", ["asyncio.run", "loop.close"])
@pytest.mark.thorough
def test_a_node_whose_loop_has_ended_gives_its_folder_back(ending, storage, machine, tmp_path):
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    command = [sys.executable, "-c", FORGETFUL, ending, storage, machine, url]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout.split()) == (0, ["False", "True"]), done.stderr


async def test_a_program_is_not_told_to_kill_itself(tmp_path):
    async with open_raft("n1", network="memory:first", data_dir=tmp_path):
        with pytest.raises(StorageLocked, match="this process") as refused:
            await open_raft("n1", network="memory:second", data_dir=tmp_path)
    assert "kill" not in refused.value.hint
