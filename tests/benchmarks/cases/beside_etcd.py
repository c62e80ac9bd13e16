"""Writes, reads and locks: raftkit through its shipped clients, etcd from Python, and etcd from a native client."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, NamedTuple

import msgspec

from raftkit_http import Client, SyncClient

from ..baselines import h2load
from ..baselines.etcd import Etcd, etcd_cluster
from ..cluster import Servers, raftkit_servers
from ..measure import ON_SQLITE, SEGMENTS, SQLITE, VALUE, Meter, Pace, Row, Run, Sample, closed_loop, with_checkpoints

RAFTKIT, BLOCKING, PYTHON, NATIVE = "raftkit", "raftkit, `SyncClient`", "etcd from Python", "etcd from a native client"
Operation = Callable[[Any], Awaitable[object]]


class Load(NamedTuple):
    name: str
    outstanding: int
    clients: int
    etcd_clients: int
    at_follower: bool = False

    async def url_in(self, cluster: Servers | Etcd) -> str:
        return await (cluster.follower() if self.at_follower else cluster.leader())


MANY_CALLERS = Load("one client, 256 concurrent requests", 256, clients=1, etcd_clients=8)
MANY_CLIENTS = Load("64 clients, one request each", 64, clients=64, etcd_clients=64)
ALONE = Load("one at a time", 1, clients=1, etcd_clients=1)
FORWARDED = MANY_CALLERS._replace(name=f"{MANY_CALLERS.name}, through a follower", at_follower=True)
LOADS = (MANY_CALLERS, MANY_CLIENTS, ALONE)
HEADLINES = (
    f"durable writes: {MANY_CALLERS.name}",
    f"durable writes: {ALONE.name}",
    f"linearizable reads: {MANY_CALLERS.name}",
)
"""The most important rows, which are also compared with the previous release."""
POSTS = "durable writes: 64 connections, JSON by POST"
MANY_KEYS = "linearizable reads of three keys at one revision"
KEYS = ("k", "l", "m")
PUT = {"put": {"key": "k", "value": VALUE.decode()}}


@asynccontextmanager
async def _on_both_logs() -> AsyncIterator[dict[str, Servers]]:
    """Two clusters, by the suffix of their contenders."""
    async with raftkit_servers("--storage", SEGMENTS) as segments, raftkit_servers("--storage", SQLITE) as sqlite:
        yield {"": segments, ON_SQLITE: sqlite}


def _on_each(clusters: dict[str, Servers], who: str, run: Callable[..., Any], *arguments: Any) -> dict[str, Run]:
    return {who + suffix: partial(run, servers, *arguments) for suffix, servers in clusters.items()}


async def with_clients(servers: Servers, load: Load, operation: Operation, seconds: float) -> Sample:
    connect = partial(servers.client, await load.url_in(servers), discover=not load.at_follower)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect()) for _ in range(load.clients)]
        for _ in range(2):  # the first read of several keys is a POST, and the second opens a connection
            await operation(clients[0])
        return await closed_loop(_callers(clients, load, operation), seconds, servers.pids)


async def with_aetcd(etcd: Etcd, load: Load, operation: Operation, seconds: float) -> Sample:
    async with etcd.python_clients(load.etcd_clients, await load.url_in(etcd)) as clients:
        return await closed_loop(_callers(clients, load, operation), seconds, etcd.pids)


async def _natively(etcd: Etcd, load: Load, method: str, request: Any, seconds: float) -> Sample:
    streams = load.outstanding // load.etcd_clients
    return await etcd.call_natively(method, request, load.etcd_clients, streams, seconds, url=await load.url_in(etcd))


def _callers(clients: list[Any], load: Load, operation: Operation) -> list[Callable[[], Awaitable[object]]]:
    return [partial(operation, clients[number % len(clients)]) for number in range(load.outstanding)]


async def writes(pace: Pace) -> list[Row]:
    from aetcd.rpc import PutRequest

    rows = []
    async with _on_both_logs() as clusters, etcd_cluster() as etcd:
        for load in (*LOADS, FORWARDED):
            contenders: dict[str, Run] = {
                **_on_each(clusters, RAFTKIT, with_clients, load, lambda client: client.kv_put("k", VALUE)),
                PYTHON: partial(with_aetcd, etcd, load, lambda client: client.put(b"k", VALUE)),
                NATIVE: partial(_natively, etcd, load, "Put", PutRequest(key=b"k", value=VALUE)),
            }
            if load is ALONE:
                contenders |= _on_each(clusters, BLOCKING, write_blocking)
            rows += await with_checkpoints(f"durable writes: {load.name}", contenders, pace)
        posts = {
            **_on_each(clusters, RAFTKIT, post, "/v1/write", PUT),
            NATIVE: partial(post, etcd, "/v3/kv/put", {"key": b"k", "value": VALUE}),
        }
        return rows + await with_checkpoints(f"{POSTS} on both sides", posts, pace)


async def write_blocking(servers: Servers, seconds: float) -> Sample:
    def write(url: str) -> Sample:
        with SyncClient([url]) as client:
            client.kv_put("k", VALUE)
            latencies, meter = [], Meter(servers.pids)
            while (began := time.perf_counter()) < meter.began + seconds:
                client.kv_put("k", VALUE)
                latencies.append(time.perf_counter() - began)
            return meter.sample(latencies)

    return await asyncio.to_thread(write, await servers.leader())


async def post(cluster: Servers | Etcd, path: str, document: object, seconds: float) -> Sample:
    url = await cluster.leader() + path
    return await h2load.post_json(url, msgspec.json.encode(document), 64, seconds, cluster.pids)


async def reads(pace: Pace) -> list[Row]:
    from aetcd.rpc import RangeRequest, RequestOp, TxnRequest

    async def many_from_python(client: Any) -> None:
        await client.transaction([], [client.transactions.get(key.encode()) for key in KEYS], [])

    rows = []
    async with _on_both_logs() as clusters, etcd_cluster() as etcd:
        for servers in clusters.values():
            async with Client([await servers.leader()]) as ours:
                await asyncio.gather(*(ours.kv_put(key, VALUE) for key in KEYS))
        async with etcd.python_clients(1) as (theirs,):
            await asyncio.gather(*(theirs.put(key.encode(), VALUE) for key in KEYS))
        for load in LOADS:
            contenders = {
                **_on_each(clusters, RAFTKIT, with_clients, load, lambda client: client.kv_get("k")),
                PYTHON: partial(with_aetcd, etcd, load, lambda client: client.get(b"k")),
                NATIVE: partial(_natively, etcd, load, "Range", RangeRequest(key=b"k")),
            }
            rows += await with_checkpoints(f"linearizable reads: {load.name}", contenders, pace)
        many = TxnRequest(success=[RequestOp(request_range=RangeRequest(key=key.encode())) for key in KEYS])
        contenders = {
            **_on_each(clusters, RAFTKIT, with_clients, MANY_CALLERS, lambda client: client.kv_get_many(KEYS)),
            PYTHON: partial(with_aetcd, etcd, MANY_CALLERS, many_from_python),
            NATIVE: partial(_natively, etcd, MANY_CALLERS, "Txn", many),
        }
        return rows + await with_checkpoints(f"{MANY_KEYS}: {MANY_CALLERS.name}", contenders, pace)


async def locks(pace: Pace) -> list[Row]:
    """etcd does the least that a lock can cost: it keeps one lease, creates a key if there is none, and deletes it."""
    from aetcd import rpc

    async def ours(client: Client) -> None:
        async with client.lock("alone"):
            pass

    async with _on_both_logs() as clusters, etcd_cluster() as etcd:
        async with etcd.python_clients(1) as (client,):
            lease = (await client.lease(3600)).id

        async def from_python(client: Any) -> None:
            steps = client.transactions
            is_held, _ = await client.transaction([steps.create(b"a") == 0], [steps.put(b"a", b"", lease=lease)], [])
            assert is_held
            await client.delete(b"a")

        # h2load repeats one request, so this one acquires the lock if it is free, and releases it otherwise.
        toggle = rpc.TxnRequest(
            compare=[rpc.Compare(key=b"b", target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=0)],
            success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"b", lease=lease))],
            failure=[rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"b"))],
        )

        contenders = {
            **_on_each(clusters, RAFTKIT, with_clients, ALONE, ours),
            PYTHON: partial(with_aetcd, etcd, ALONE, from_python),
            NATIVE: partial(etcd.call_natively, "Txn", toggle, 1, 1, calls=2),
        }
        return await with_checkpoints("locks acquired and released: one at a time", contenders, pace)
