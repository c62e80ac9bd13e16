"""Connections, clients, threads, groups and certificates."""

import asyncio
import shutil
import threading
from contextlib import suppress
from urllib.parse import urlsplit

from class_cycles import Office
from company_ca import issue, issuing_ca
from worlds import LARGE, WAIT_SECONDS, cancel_after, cycle, failing

from raftkit_core import Node, open_raft
from raftkit_core.admin.tokens import new_token
from raftkit_core.errors import RaftError
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.security import Security
from raftkit_http import Client, SyncClient

OPTIONS = {"timeout": WAIT_SECONDS, "retry_writes": True}
WEBSOCKET = "Upgrade: websocket", "Sec-WebSocket-Version: 13", "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="


@cycle("http")
async def passing_clients(world, number):
    async with Client(world.endpoints, **OPTIONS) as client, client.lock(f"lock/{number}"):
        await client.kv_put("key", LARGE)
        await client.kv_get("key")


async def hang_up(world, request, *headers, body=b"", reads=True):
    address = urlsplit(world.endpoints[0])
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    if request:
        writer.write("\r\n".join([f"{request} HTTP/1.1", "Host: localhost", *headers, "", ""]).encode() + body)
    await (reader.read(100) if reads else asyncio.sleep(0.003))
    writer.transport.abort()


@cycle("http")
async def dropped_connections(world, number):
    watch = b'{"create_request": {"key": "a2V5"}}'
    await hang_up(world, "", reads=False)
    await hang_up(world, "PUT /v1/kv/key", f"Content-Length: {4 * len(LARGE)}", body=LARGE, reads=False)
    await hang_up(world, f"GET /v1/watch?prefix={number}")
    await hang_up(world, "GET /v1/ws", "Connection: Upgrade", *WEBSOCKET)
    await hang_up(world, "GET /v1/ws", "Connection: Upgrade, Raftkit-Frames", "Raftkit-Frames: 1", *WEBSOCKET)
    await hang_up(world, "GET /v1/snapshot")
    await hang_up(
        world, "POST /v3/watch", "Content-Type: application/json", f"Content-Length: {len(watch)}", body=watch
    )


@cycle("http")
async def plain_requests(world, number):
    bodies = {"PUT": LARGE, "POST": b"{}"}
    writes = "PUT /v1/kv/key", "PUT /v1/kv/key?if_revision=1", f"PUT /nowhere/{number}", f"POST /v1/commands/m{number}"
    for request in *writes, "GET /v1/kv/key", f"GET /v1/kv/absent{number}", "GET /v1/status", "GET /readyz":
        method, path = request.split()
        url = world.endpoints[number % 3] + path
        async with world.http.request(
            method, url, data=bodies.get(method), headers={"Connection": "close"}
        ) as response:
            await response.read()


@cycle("channels")
async def passing_watchers(world, number):
    """Their channels are served, refused, cancelled, and left open when the client closes."""
    written = await world.connection.kv_put("key", LARGE)
    async with Client(world.endpoints, **OPTIONS) as client:
        await anext(left_open := client.watch("key", written.revision))
        await failing(anext(client.watch("key", 2**60)))
        await cancel_after(1 + number % 12, anext(client.watch(f"key/{number}")))
    await left_open.aclose()


@cycle("http", "channels")
async def blocking_clients(world, number):
    """Every second one is not closed."""

    def use():
        client = SyncClient(world.endpoints, **OPTIONS)
        with client.lock(f"lock/{number}"):
            client.kv_put("key", LARGE)
        next(client.watch_members(f"workers/{number}"))
        if number % 2:
            client.close()

    await asyncio.to_thread(use)


@cycle("http")
async def passing_threads(world, number):
    def use():
        with world.shared.lock(f"lock/{number}"), suppress(RaftError):
            world.shared.kv_put("key", LARGE)
            world.shared.kv_put("key", LARGE, if_revision=1)
        world.shared.kv_get("key")
        world.shared.kv_list("key")

    if not number:
        world.shared = SyncClient(world.endpoints, **OPTIONS)
        world.stack.push_async_callback(asyncio.to_thread, world.shared.close)
    thread = threading.Thread(target=use)
    thread.start()
    await asyncio.to_thread(thread.join)


@cycle("http")
async def groups(world, number):
    group, folder = f"group{number}", world.folder / "group"
    options = {"network": world.network("n1"), "storage": "segments:log", "plugins": world.plugins}
    async with open_raft("n1", group=group, data_dir=folder, **options) as node:
        await node.initialize({"n1": world.address("n1")})
        async with Client(world.endpoints[:1], group=group, **OPTIONS) as client, client.lock("lock"):
            await client.kv_put("key", LARGE)
    shutil.rmtree(folder)


@cycle("http")
async def nodes_in_passing_loops(world, number):
    def blocking(url):
        with open_raft("alone", network=url, storage="memory:", state_machine=Office if number % 2 else "kv") as node:
            node.initialize({"alone": Node(url)})
            with node.lock("lock"):
                pass

    async def embedded():
        async with open_raft("alone", network="memory:", storage="memory:", state_machine=Office) as node:
            await node.initialize(["alone"])
            await Office(node).note(number, LARGE)

    await asyncio.to_thread(blocking, world.address("alone").peer)
    await asyncio.to_thread(asyncio.run, embedded())


@cycle("http")
async def refused_reloads(world, number):
    """The files of a node with TLS are those of another node, and its tokens file is malformed."""
    if not number:
        ca, url = issuing_ca(), free_urls(1)[0].replace("http:", "https:")
        files, others = (issue(ca, world.folder / "tls", name) for name in ("alone", "other"))
        tokens = world.folder / "tls" / "tokens"
        new_token(tokens, "operator", "admin")
        security = Security(ca=files.ca, cert=files.cert, key=files.key, tokens=tokens)
        world.secured = await world.stack.enter_async_context(
            open_raft("alone", network=url, storage="memory:", security=security)
        )
        shutil.copyfile(others.cert, files.cert)
        shutil.copyfile(others.key, files.key)
        tokens.write_text("no token")
    for _ in range(5):
        world.secured.reload()
