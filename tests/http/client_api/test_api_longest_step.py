"""No route blocks the event loop: measures the longest step under each route, in CPU time.

The clients run in another thread, with an event loop of their own.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import aiohttp
import msgspec
import pytest

from raftkit_core.clock import SystemClock
from raftkit_core.node.raft import Raft
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Put
from raftkit_core.types.locks import Enter
from raftkit_core.types.operations import AcquireLock, OpenSession
from raftkit_core.types.session import SessionSerial
from raftkit_http.api.middleware import Route
from raftkit_http.api.openapi import path_of
from raftkit_http.protocol.settings import Address
from raftkit_http.routes.table import attach, routes
from raftkit_http.server.app import HttpServer

LONGEST_SECONDS = 0.1
"""A tenth of the shortest election timeout, doubled for slow machines."""
AT_ONCE = 5
VALUE = b"v" * 1_000_000
JSON = {"Content-Type": "application/json"}
pack = msgspec.msgpack.encode

Request = dict[str, Any]

GROWING: dict[tuple[str, str], Request] = {
    ("GET", "/v1/watch"): {"path": "/v1/watch?from_revision=5000", "events": 5_000},
    ("POST", "/v1/write"): {"json": {"put": {"key": "new", "value": VALUE.decode()}}},
    ("PUT", "/v1/kv/{key}"): {"path": "/v1/kv/new", "data": VALUE},
    ("POST", "/v1/kv/{key}/cas"): {"path": "/v1/kv/big1/cas", "json": {"expected": "v", "value": VALUE.decode()}},
    ("POST", "/v1/transaction"): {
        "json": {"commands": [{"put": {"key": f"t{n}", "value": "v" * 7000}} for n in range(128)]}
    },
    ("POST", "/v1/range"): {"json": {"prefix": "key", "sort_by": "revision", "descending": True}},
    ("POST", "/v1/if"): {"json": {"then": [{"range": {"prefix": "key0000", "limit": 9000}}]}},
    ("POST", "/v1/read"): {"json": {"list": {"prefix": "big"}}},
    ("GET", "/v1/kv"): {"path": "/v1/kv?prefix=big"},
    ("GET", "/v1/kv/{key}"): {"path": "/v1/kv/big1"},
    ("GET", "/v1/status"): {"path": "/v1/status?digest=1"},
    ("GET", "/v1/snapshot"): {},
    ("GET", "/v1/places"): {},
    ("GET", "/v1/sessions"): {},
    ("GET", "/v1/places/{name}"): {"path": "/v1/places/register/web"},
    ("GET", "/v1/ws"): {
        "frames": [
            ("reads", ["stale", [f"key{n:08d}" for n in range(1024)]]),
            ("reads", ["stale", [f"big{n}" for n in range(7)]]),
            ("writes", [None, [[0, 0, pack(["put", f"new{n}", b"v", None])] for n in range(1024)]]),
        ]
    },
    ("POST", "/v1/delete-range"): {"json": {"prefix": "key", "previous": True}},
}
"""The routes whose work grows with the stored or requested data, each with a request of ten times the usual size."""

CONSTANT = {
    ("GET", "/v1"),
    ("GET", "/ui"),
    ("GET", "/livez"),
    ("GET", "/readyz"),
    ("GET", "/metrics"),
    ("GET", "/openapi.json"),
    ("POST", "/v1/leases"),
    ("POST", "/v1/leases/keep-alive"),
    ("POST", "/v1/leases/revoke"),
    ("GET", "/v1/leases"),
    ("GET", "/v1/leases/{id}"),
    ("GET", "/v1/methods"),
    ("POST", "/v1/commands/{method}"),
    ("POST", "/v1/queries/{method}"),
    ("POST", "/v1/sessions"),
    ("POST", "/v1/sessions/keep-alive"),
    ("POST", "/v1/sessions/close"),
    ("POST", "/v1/sessions/evict"),
    ("POST", "/v1/places"),
    ("POST", "/v1/places/granted"),
    ("POST", "/v1/places/leave"),
    ("DELETE", "/v1/kv/{key}"),
    ("GET", "/v1/cluster"),
    ("GET", "/v1/events"),
    ("GET", "/v1/members"),
    ("GET", "/v1/leader"),
    ("GET", "/v1/autopilot"),
    ("POST", "/v1/autopilot"),
    ("POST", "/v1/discover"),
    ("POST", "/v1/initialize"),
    ("POST", "/v1/members"),
    ("POST", "/v1/members/change"),
    ("POST", "/v1/members/promote"),
    ("POST", "/v1/members/set"),
    ("POST", "/v1/members/move"),
    ("POST", "/v1/members/remove"),
    ("DELETE", "/v1/members/{id}"),
    ("POST", "/v1/leader/transfer"),
    ("POST", "/v1/prepare-edit"),
    ("POST", "/v1/snapshot"),
}
"""The routes whose work does not depend on the amount of stored data, or is bounded as that of a measured route is."""


def name_of(route: Route) -> tuple[str, str]:
    return route.method, path_of(route)


class Steps:
    """The CPU time of the longest step."""

    seconds = 0.0
    count = 0


@contextmanager
def measured(monkeypatch: pytest.MonkeyPatch) -> Iterator[Steps]:
    """Measure the steps of the running event loop."""
    steps, run, own, cpu = Steps(), asyncio.Handle._run, asyncio.get_running_loop(), time.thread_time

    def timed(handle: Any) -> None:
        if handle._loop is not own:
            run(handle)
            return
        began = cpu()
        run(handle)
        steps.seconds = max(steps.seconds, cpu() - began)
        steps.count += 1

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.Handle, "_run", timed)
        yield steps


async def ask_all(url: str, method: str, path: str, request: Request) -> None:
    """Send a request ``AT_ONCE`` times side by side, and read the responses."""
    request = {"path": path} | request
    target, events, frames = url + request.pop("path"), request.pop("events", 0), request.pop("frames", [])

    async def ask(http: aiohttp.ClientSession) -> None:
        if frames:
            async with http.ws_connect(target, max_msg_size=0) as socket:
                for number, frame in enumerate(frames):
                    await socket.send_bytes(pack([number, *frame]))
                    answer = msgspec.msgpack.decode((await socket.receive(timeout=60)).data)
                    assert answer[1], answer[2]
            return
        async with http.request(method, target, **request) as response:
            if events:
                seen = 0
                while seen < events:
                    line = await response.content.readline()
                    assert line, "the watch ended"
                    seen += line.startswith(b"event: put")
            else:
                answer = await response.read()
                assert response.status in (200, 409), answer

    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=60)) as http:
        await asyncio.gather(*(ask(http) for _ in range(AT_ONCE)))


async def fill_a_registry(raft: Raft) -> None:
    for _ in range(5):
        session = (await raft.call(OpenSession(60_000))).session
        entering = [
            AcquireLock(Enter("register/web", b"v" * 100, 0), SessionSerial(session, n)) for n in range(1, 1001)
        ]
        await asyncio.gather(*map(raft.call, entering))


def test_every_route_is_either_measured_or_listed_as_constant_time() -> None:
    assert {name_of(route) for route in routes()} == GROWING.keys() | CONSTANT
    assert not GROWING.keys() & CONSTANT


async def test_no_route_blocks_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    if not isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop):
        pytest.skip("another event loop does not tell its steps")
    async with memory_cluster(1, clock=SystemClock()) as cluster:
        raft = await cluster.leader()
        server = HttpServer(Address("127.0.0.1", 0))
        attach(server, raft)
        await server.start()
        try:
            for number in range(10):
                await raft.client_write(Put(f"big{number}", VALUE))
            for first in range(0, 10_000, 1_000):
                await raft.write_many([Put(f"key{n:08d}", b"v" * 88) for n in range(first, first + 1_000)])
            await fill_a_registry(raft)
            raft.trigger().snapshot()
            await raft.wait(60).metrics(lambda m: m.snapshot is not None, "a snapshot")
            for (method, path), request in GROWING.items():
                for _ in range(3):  # retry, because a garbage collection may have lengthened a step
                    with measured(monkeypatch) as steps:
                        await asyncio.to_thread(asyncio.run, ask_all(server.url, method, path, request))
                    if steps.seconds < LONGEST_SECONDS:
                        break
                assert steps.count
                assert steps.seconds < LONGEST_SECONDS, f"{method} {path}"
        finally:
            await server.close()
