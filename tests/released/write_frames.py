"""Writes ``tests/released/golden/VERSION/direct-frames.json``: the frames between a client and a node of the release on
a direct connection. The node starts on a recorded store, so its keys and sessions are the same in every run.

``record_release.py`` runs it with the Python of the release.
"""

import asyncio
import tempfile
from contextlib import asynccontextmanager, suppress
from importlib.metadata import version
from pathlib import Path

import golden_files
import msgspec
from direct_connections import direct_connection
from every_type import CALLS, OnLeader, Refused
from write_formats import text
from write_stores import STORES
from write_stores_on_segments import unpack
from write_stores_with_leases import CONFIG

from raftkit_core import open_raft
from raftkit_core.errors import PreconditionFailed
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import CompareAndSet, Delete, Put
from raftkit_core.types.session import SessionRef
from raftkit_http import Client
from raftkit_http.protocol.frames import FrameProtocol

NAMES = ("keys-stopped", "leader-stopped")
HEADERS = {"Raftkit-Results": "msgpack"}
"""What the client adds to the handshake."""
encode = msgspec.msgpack.encode


@asynccontextmanager
async def serving(release, name, place):
    """Run a node on the store ``name`` of ``release``. Yield its address, and the token of a stored session."""
    (session, _), _ = unpack(release, name, place)["sessions"]
    (url,), (storage, machine, _) = free_urls(1), STORES[name]
    options = {"data_dir": place / name / "n1", "config": msgspec.structs.replace(CONFIG, hold_levels=True)}
    async with open_raft("n1", storage=storage, state_machine=machine, network=url, **options) as raft:
        await raft.wait(60).current_leader("n1")
        await raft.read(lambda _: None)
        yield url, SessionRef(raft.cluster_id, session).token


async def use_keys(client):
    await client.kv_put("ü", b"\x00\xff")
    with suppress(PreconditionFailed):
        await client.kv_put("ü", b"", if_revision=0)
    await client.kv_put("a", b"1")
    await client.kv_transaction([CompareAndSet("a", b"1", b"3"), Delete("log/b")])
    for key in ("a", "ü", "absent"):
        await client.kv_get(key)


async def use_class(client):
    for name in ("assign a new key", "store records", "store a model", "refuse"):
        with suppress(Refused):
            await CALLS[name](OnLeader(client))


def documented_requests(name, session):
    """The requests of ``raftkit_http.routes.frames`` that the calls above do not make."""
    if name.startswith("leader"):
        return [("read", {"query": {"type": "jobs.counts"}})]
    once = "writes", [session, [[2, 1, encode(Put("in a session", b""))]]]
    return [
        once,
        once,
        ("writes", [None, [[0, 0, encode(Put(key, b"2"))] for key in "bc"]]),
        ("reads", ["linearizable", ["b", "absent", "c"]]),
        ("write", encode(Put("alone", b""))),
        ("/v1/places", {"session": session, "serial": 3, "name": "lock/new"}),
        ("/v1/places/granted", {"session": session, "after": 0, "wait_ms": 0}),
        ("/v1/places/leave", {"session": session, "place": 3}),
        ("/v1/sessions/keep-alive", {"session": session}),
    ]


async def record(release, name, place):
    """Return each request with its response. The client and the node send both with the same method."""
    frames, send = [], FrameProtocol.send

    def send_and_keep(self, frame, rest=b""):
        frames.append(bytes(frame) + rest)
        send(self, frame, rest)

    async with serving(release, name, place) as (url, session), Client([url], discover=False) as client:
        FrameProtocol.send = send_and_keep
        await (use_keys if name.startswith("keys") else use_class)(client)
        FrameProtocol.send = send
        async with direct_connection(url, HEADERS) as connection:
            for number, (operation, body) in enumerate(documented_requests(name, session)):
                await connection.send(request := encode([number, operation, body]))
                frames += request, await connection.receive()
    return [[text(request), text(response)] for request, response in zip(frames[::2], frames[1::2], strict=True)]


if __name__ == "__main__":
    installed = version("raftkit-core")
    with tempfile.TemporaryDirectory() as folder:
        found = {name: asyncio.run(record(installed, name, Path(folder))) for name in NAMES}
    golden_files.record("direct-frames", found)
