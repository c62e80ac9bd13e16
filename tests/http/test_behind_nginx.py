"""Nodes behind a real nginx, configured as ``docs/reference/api.md`` says."""

import asyncio
import getpass
import json
import re
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from real_cluster import real_cluster
from writers import Writers
from yarl import URL

from raftkit_core.testing.ports import free_ports
from raftkit_http import Client
from raftkit_http.client.watch import SseDecoder

NGINX = shutil.which("nginx")
pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(180),
    pytest.mark.skipif(NGINX is None, reason="nginx is not installed"),
]

DOCUMENT = Path(__file__).parents[2] / "docs" / "reference/api.md"
SETTINGS = '[security]\nallowed_hosts = ["raft.example"]\n'
AS_RAFT_EXAMPLE = {"Host": "raft.example"}


def configuration(folder: Path, nodes: dict[str, str], port: int) -> str:
    """Return an nginx configuration with the server block from the documentation, adapted to the test's ports."""
    found = re.search(r"```nginx\n(.*?)```", DOCUMENT.read_text(), re.DOTALL)
    assert found is not None
    server = found[1].replace("listen 80;", f"listen 127.0.0.1:{port};")
    for name, url in nodes.items():
        server = server.replace(f"{name}.example:7401", url.removeprefix("http://"))
    assert "example:" not in server
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    folders = "".join(f"{kind}_temp_path {folder}/{kind};\n" for kind in kinds)
    user = getpass.getuser()
    return (
        f"daemon off; master_process off; pid {folder}/nginx.pid; error_log {folder}/nginx.log; user {user} {user};\n"
        f"events {{}}\nhttp {{ access_log {folder}/requests.log;\n{folders}{server} }}\n"
    )


@asynccontextmanager
async def nginx(folder: Path, nodes: dict[str, str]) -> AsyncIterator[str]:
    """Run nginx in front of ``nodes``, and yield its URL."""
    [port] = free_ports(1)
    file = folder / "nginx.conf"
    file.write_text(configuration(folder, nodes, port))
    arguments = ("-p", str(folder), "-c", str(file), "-e", str(folder / "nginx.log"))
    process = await asyncio.create_subprocess_exec(str(NGINX), *arguments)
    url = f"http://127.0.0.1:{port}"
    try:
        async with aiohttp.ClientSession() as http, asyncio.timeout(60):
            while not await is_ready(http, url):
                assert process.returncode is None, (folder / "nginx.log").read_text()
                await asyncio.sleep(0.1)
        yield url
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


async def is_ready(http: aiohttp.ClientSession, url: str) -> bool:
    try:
        async with http.get(f"{url}/readyz") as response:
            return response.status == 200
    except aiohttp.ClientError:
        return False


class EventSource:
    """Follows a watch as a browser does: it reconnects when a stream ends, but gives up after any status except 200."""

    def __init__(self, http: aiohttp.ClientSession, url: str) -> None:
        self._http = http
        self._url = url
        self.keys: list[str] = []
        self.streams = 0

    async def run(self) -> None:
        last_id = 0
        while True:
            headers = {"Accept": "text/event-stream", **AS_RAFT_EXAMPLE}
            if self.streams:
                headers["Last-Event-ID"] = str(last_id)
            async with self._http.get(self._url, headers=headers) as response:
                assert response.status == 200
                self.streams += 1
                decoder = SseDecoder()
                try:
                    async for chunk in response.content.iter_any():
                        for name, payload in decoder.feed(chunk):
                            event = json.loads(payload)
                            last_id = event.get("revision", last_id)
                            self.keys += [event["key"]] if name == "put" else []
                except aiohttp.ClientPayloadError:
                    pass  # the node was gone before the end of the stream
            await asyncio.sleep(0.1)


async def test_a_rolling_restart_behind_nginx_is_not_seen_by_clients_pages_and_watches(tmp_path: Path) -> None:
    async with (
        real_cluster(tmp_path, SETTINGS) as cluster,
        nginx(tmp_path, cluster.urls) as url,
        Client([url], discover=False, timeout=20) as client,
        Client(list(cluster.urls.values()), timeout=20) as direct,
        aiohttp.ClientSession() as http,
        client.open_session() as session,
    ):
        source = EventSource(http, f"{url}/v1/watch?prefix=w&from_revision=1")
        watching = asyncio.ensure_future(source.run())
        followed = [[] for _ in range(40)]  # the last ones are channels

        async def follow(keys):
            async for event in client.watch("w", 1):
                keys.append(event.key)

        following = asyncio.gather(*map(follow, followed))

        async def put(key: str) -> Any:
            return await session.kv_put(key, b"v")

        writers = Writers(put)
        writing = [asyncio.ensure_future(writers.run(number)) for number in range(4)]
        for name in cluster.urls:
            await cluster.stop(name)
            for _ in range(20):
                page = {**AS_RAFT_EXAMPLE, "Origin": "https://raft.example:8443"}
                async with http.put(f"{url}/v1/kv/page", data=b"v", headers=page) as response:
                    assert response.status == 200, await response.text()
            cluster.start(name)
            await cluster.caught_up(direct, name)
        writers.may_stop.set()
        await asyncio.gather(*writing)
        assert writers.errors == []
        async with asyncio.timeout(30):
            while min(map(len, [source.keys, *followed])) < len(writers.written):
                assert not watching.done(), watching.exception()
                assert not following.done(), following.exception()
                await asyncio.sleep(0.05)
        watching.cancel()
        following.cancel()
        await asyncio.gather(watching, following, return_exceptions=True)
        assert followed == [source.keys] * len(followed)
        assert sorted(source.keys) == sorted(writers.written), "each once"
        assert source.streams > 1
    assert '"GET /v1/ws HTTP/1.1" 101' in (tmp_path / "requests.log").read_text()
    assert '"GET /v1/ws?version=3 HTTP/1.1" 101' in (tmp_path / "requests.log").read_text()


@asynccontextmanager
async def stand_ins(handle, *, down):
    """Yield the URLs of three servers that pass every request but ``/readyz`` to ``handle``. The first ``down`` of
    them refuse connections."""

    async def serve(request):
        return web.Response() if request.path == "/readyz" else await handle(request)

    async with AsyncExitStack() as stack:
        runner = web.ServerRunner(web.Server(serve))
        await runner.setup()
        sockets = [stack.enter_context(socket.socket()) for _ in range(3)]
        stack.push_async_callback(runner.cleanup)
        urls = {}
        for number, bound in enumerate(sockets):
            bound.bind(("127.0.0.1", 0))
            urls[f"n{number + 1}"] = f"http://127.0.0.1:{bound.getsockname()[1]}"
            if number >= down:
                await web.SockSite(runner, bound).start()
        yield urls


@pytest.mark.parametrize("down", [0, 1, 2])
@pytest.mark.parametrize(("ending", "status"), [("response", 200), ("response", 503), ("crash", 502)])
async def test_each_write_reaches_exactly_one_node(tmp_path, down, ending, status):
    async def handle(request):
        arrived.append((request.method, request.raw_path, await request.content.read()))
        if ending == "crash":
            request.transport.abort()
        return web.Response(status=status)

    arrived = []
    path = "/v1/kv/a%2F..//b?lease=1"
    async with stand_ins(handle, down=down) as nodes, nginx(tmp_path, nodes) as url:
        for method, body in [("PUT", b"v"), ("PUT", b"v" * 500_000), ("DELETE", b""), ("POST", b"v")] * 3:
            arrived.clear()
            async with aiohttp.request(method, URL(url + path, encoded=True), data=body) as response:
                assert (response.status, arrived) == (status, [(method, path, body)])


async def test_the_routes_of_members_are_not_forwarded(tmp_path):
    async def status_of(url, method, path):
        async with aiohttp.request(method, URL(url + path, encoded=True)) as response:
            return response.status

    requests = [("GET", "/raft/v1/default/control"), ("GET", "/%72aft/v1/default/data")]
    requests += [("POST", "/raft/v1/default/announce"), ("PUT", "/raft/v1/default/snapshot/1")]
    async with real_cluster(tmp_path, SETTINGS) as cluster, nginx(tmp_path, cluster.urls) as url:
        for request in requests:
            assert await status_of(cluster.urls["n1"], *request) != 404
            assert await status_of(url, *request) == 404
        assert await status_of(url, "PUT", "/v1/kv/raft/v1") == 200
