"""Writes ``raised.tar.gz``: what is on disk once the level of a state machine has risen (store format 2), and in
``raised.json`` what is in there.

Run it from ``tests/released`` with the version that is to be kept::

    uv run python write_raised_stores.py /path/to/redis-server
"""

from __future__ import annotations

import asyncio
import json
import shutil
import socket
import sys
from typing import Any

from archives import pack
from inventory import AddTimes, Release2, Reserve
from write_stores import DAY_MS, HERE, PLACE, fill, opened, raftkit, store_options, with_redis

from raftkit_core import Raft
from raftkit_core.types.operations import OpenSession
from raftkit_core.types.session import SessionSerial


async def write_store(name: str, port: int = 0) -> dict[str, Any]:
    async with opened(name, PLACE, port) as nodes:
        for node in nodes:
            await node.wait(20).metrics(lambda _, node=node: node.machine.cluster_level == 2, "the level to rise")
            await node.wait(20).metrics(lambda metrics: metrics.purged is not None, "the log to be purged behind that")
        said = await (sell(nodes[0]) if isinstance(nodes[0].machine, Release2) else fill(nodes[0]))
        applied = nodes[0].metrics().value.last_applied
        for node in nodes:
            await node.wait(20).metrics(lambda metrics: metrics.last_applied == applied, "all applied")
    return said


async def sell(raft: Raft) -> dict[str, Any]:
    """Write what only level 2 has: a command, and fields of a command and of the state."""
    for number in range(40):
        await raft.write(AddTimes(f"item{number % 4}", number, times=2))
    await raft.write(Reserve("item1", 7))
    session = (await raft.call(OpenSession(DAY_MS))).session
    once = await raft.write(AddTimes("once", 1, times=3), session=SessionSerial(session, 1))
    status = await raft.status(digest=True)
    return {
        "items": {name: [stock.count, stock.reserved] for name, stock in raft.machine.items.items()},
        "digest": status.digest,
        "cluster_id": status.cluster_id,
        "session": [session.cluster_id, session.id],
        "once": once.log_id.index,
    }


def write_all(redis_server: str) -> dict[str, Any]:
    said = {"raised-redis": with_redis(redis_server, "raised-redis", write_store)}
    for name in ("raised", "raised-durable"):
        said[name] = asyncio.run(write_store(name))
        shutil.copytree(PLACE / name, PLACE / "copy")  # inspect a copy, because opening a store checkpoints its WAL
        said[name]["verified"] = raftkit("storage", "verify", *store_options(name, "copy/n1"))
        raftkit("storage", "backup", f"{name}.backup", *store_options(name, "copy/n1"))
        shutil.rmtree(PLACE / "copy")
    return said


if __name__ == "__main__":
    socket.gethostname = lambda: "n1.example"
    shutil.rmtree(PLACE, ignore_errors=True)
    PLACE.mkdir(mode=0o700)
    (PLACE / "raised.json").write_text(json.dumps(write_all(sys.argv[1]), indent=1))
    pack(PLACE, HERE / "raised.tar.gz")
    shutil.rmtree(PLACE)
