"""The route of "Add nodes from your program" takes nodes in and back, on real processes, while writes go on."""

import asyncio
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from waiting import eventually
from writers import Writers

from raftkit_core.testing.ports import free_ports, free_urls
from raftkit_http import Client

DOCS = Path(__file__).parents[3] / "docs"
PROGRAM = DOCS / "examples/join_route.py"
NAMES = ("n1", "n2", "n3")


def test_the_guide_shows_the_function_of_the_program():
    (excerpt,) = re.findall(r"(?ms)^```py\n(async def admit.*?)^```", (DOCS / "guides/embedding.md").read_text())
    assert excerpt in PROGRAM.read_text()


class Nodes(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.urls = dict(zip(NAMES, free_urls(3), strict=True))
        self.ports = dict(zip(NAMES, free_ports(3), strict=True))
        self.processes = {}

    async def start(self, name):
        routes = [f"http://127.0.0.1:{port}/join" for port in self.ports.values()]
        words = [sys.executable, "-W", "error", PROGRAM, name, self.urls[name], str(self.ports[name]), *routes]
        output = self.folder / f"{name}.log"
        with output.open("w") as file:
            process = subprocess.Popen(words, cwd=self.folder, stdout=file, stderr=file)  # noqa: ASYNC220
        self.processes[name] = self.enter_context(process)
        self.callback(process.kill)
        await eventually(lambda: f"{name} is a voter" in output.read_text() or process.poll() is not None)
        assert process.poll() is None, output.read_text()

    async def stop(self, name):
        self.processes[name].terminate()
        await asyncio.to_thread(self.processes[name].wait, 30)

    def wipe(self, name):
        shutil.rmtree(self.folder / "data" / name)

    def move(self, name):
        (self.urls[name],) = free_urls(1)


@pytest.mark.slow
async def test_first_start_restart_wiped_nodes_and_a_changed_address(tmp_path):
    async def is_whole():
        statuses = [await client.status_of(url) for url in nodes.urls.values()]
        wanted = {each.id: (nodes.urls[each.id], each.store_id, True) for each in statuses}
        return all(
            (each.cluster_id, {m.id: (m.node.peer, m.node.store_id, m.voter) for m in each.members}) == (first, wanted)
            for each in statuses
        )

    with Nodes(tmp_path) as nodes:
        await asyncio.gather(*map(nodes.start, NAMES))
        async with Client(list(nodes.urls.values()), timeout=30, retry_writes=True) as client:
            first = (await client.status()).cluster_id
            writers = Writers(lambda key: client.kv_put(key, b"v"), at_least=100)
            writing = asyncio.ensure_future(writers.run(0))
            await eventually(is_whole)
            for name, change in ("n2", None), ("n3", nodes.wipe), ("n1", nodes.wipe), ("n2", nodes.move):
                await nodes.stop(name)
                before = len(writers.written)
                if change is not None:
                    change(name)
                await nodes.start(name)
                await eventually(is_whole)
                assert len(writers.written) > before
            writers.may_stop.set()
            await writing
            assert writers.errors == []

            await asyncio.gather(*map(nodes.stop, NAMES))
            nodes.wipe("n1")
            alone = asyncio.ensure_future(nodes.start("n1"))
            await asyncio.sleep(3)  # nobody can tell it of its cluster
            await asyncio.gather(alone, nodes.start("n2"), nodes.start("n3"))
            await eventually(is_whole)
            assert {each.key for each in await client.kv_list("w", limit=100_000)} == writers.written.keys()
