"""The tutorial's application serves busy visitors through haproxy, while its leaders are killed and frozen."""

import asyncio
import itertools
import shutil
import time
from collections import Counter
from contextlib import ExitStack

import aiohttp
import pytest
from real_cluster import real_cluster
from waiting import eventually

from raftkit_http import Client
from suites.frameworks.example_shop import PAGE, Shop
from suites.frameworks.test_behind_a_balancer import blocks, on_loopback

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(900)]

VISITORS = 32
FROZEN_SECONDS = 12
"""Longer than the application's timeout."""
EDITS = [
    # The commands hide a repetition, so they count their runs here.
    ("office.py", "    last_id: int\n", "    last_id: int\n    runs: int\n"),
    ("office.py", "        if (known :=", "        self.runs += 1\n        if (known :="),
    ("office.py", 'changes nothing."""\n', 'changes nothing."""\n        self.runs += 1\n'),
    ("office.py", "price=PRICE", "price=Decimal(email) if seat == 'Z1' else PRICE"),
    ("web.py", "[0-9]?$", "[0-9]*$"),
    ("web.py", "Client(nodes,", "Client(nodes, discover=len(nodes) > 1,"),
]


def start_servers(shop, urls, stack):
    """Start two servers with two workers each. One knows the nodes, and the other only the balancer."""
    configuration = blocks("operate/deploy.md", "Behind a load balancer")[1].replace(" check-ssl verify none", "")
    for number, url in enumerate(urls, 1):
        configuration = configuration.replace(f"10.0.0.{number}:7401", url.removeprefix("http://"))
    (shop.folder / "haproxy.cfg").write_text(shop.here(on_loopback(configuration)))
    stack.enter_context(shop.running("haproxy -db -f haproxy.cfg"))
    for port, nodes in ((8000, ",".join(urls)), (8001, "http://127.0.0.1:7400")):
        command = f"env BOXOFFICE_NODES={nodes} uvicorn boxoffice.web:app --workers 2 --no-access-log --port {port}"
        stack.enter_context(shop.running(command, f"web{port}"))


class Visitors:
    def __init__(self, http):
        self._http = http
        self._numbers = itertools.count(1)
        self.statuses = Counter()
        self.longest = 0.0
        self.is_over = False
        self.is_busy = asyncio.Event()

    async def ask(self, method, path, **options):
        began = time.monotonic()
        async with self._http.request(method, path, **options) as response:
            self.statuses[method, response.status] += 1
            self.longest = max(self.longest, time.monotonic() - began)
            return await response.json()

    async def book(self, seat):
        order = {"seat": seat, "email": f"{seat}@example.org"}
        return await self.ask("POST", "/bookings", json=order, headers={"Idempotency-Key": seat})

    async def visit(self):
        while await self.is_busy.wait() and not self.is_over:
            number = next(self._numbers)
            booking = await self.book(f"A{number}")
            if number % 8 == 0 and "id" in booking:
                await self.ask("POST", f"/bookings/{booking['id']}/payment")
                await self.ask("GET", f"/customers/{booking['email']}/bookings")

    async def served(self):
        self.is_busy.set()
        enough = self.statuses.total() + 4 * VISITORS
        await eventually(lambda: self.statuses.total() > enough)


@pytest.mark.parametrize(("kills", "freezes"), [pytest.param(1, 0, marks=pytest.mark.short), (20, 5)])
async def test_no_request_fails_and_no_command_runs_twice(tmp_path, monkeypatch, kills, freezes):
    pytest.importorskip("fastapi")
    shop = Shop(tmp_path)
    package = shutil.copytree(PAGE.parents[1] / "examples/boxoffice/src/boxoffice", tmp_path / "boxoffice")
    for name, old, new in EDITS:
        before, after = (package / name).read_text().split(old)
        (package / name).write_text(before + new + after)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    async with (
        real_cluster(tmp_path, '[state_machine]\nname = "import:boxoffice.office:Office"\n') as cluster,
        Client(list(cluster.urls.values()), timeout=60) as client,
        aiohttp.ClientSession(shop.here("http://127.0.0.1:8080")) as http,
    ):

        async def healthy_leader():
            for name in cluster.urls:
                await cluster.caught_up(client, name)
            return (await client.status()).leader

        await healthy_leader()
        with ExitStack() as stack:
            start_servers(shop, list(cluster.urls.values()), stack)
            await eventually(
                lambda: shop.serves(8000) and shop.serves(8001) and shop.ask("GET", "/bookings", 8080)[0] == 200
            )
            visitors = Visitors(http)
            assert await visitors.book("Z1") == {"detail": "server error"}, "visitors must not see the text of a bug"
            assert visitors.statuses.pop(("POST", 500)) == 1
            async with asyncio.TaskGroup() as tasks:
                for _ in range(VISITORS):
                    tasks.create_task(visitors.visit())
                for turn in range(kills + freezes):
                    await visitors.served()
                    leader = await eventually(healthy_leader)
                    if turn >= kills:
                        cluster.pause(leader)
                        await asyncio.sleep(FROZEN_SECONDS)
                        cluster.nodes[leader].resume()
                    else:
                        cluster.kill(leader)
                        await visitors.served()
                        visitors.is_busy.clear()  # or the data would grow, and make each restart slower
                        cluster.start(leader)
                        await healthy_leader()
                await visitors.served()
                visitors.is_over = True
            print(f"{dict(visitors.statuses)}; the longest took {visitors.longest:.1f} s")
            assert set(visitors.statuses) == {("POST", 200), ("GET", 200)}
            assert int((await client.state_get(["runs"])).json) == visitors.statuses["POST", 200]
