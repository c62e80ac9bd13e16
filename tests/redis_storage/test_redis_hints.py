"""Hints for a server with data, followed word for word: after ``kill -9`` and a restart every key is still there."""

import re
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from raftkit_core.errors import StorageError
from raftkit_core.storage.interface import LogBatch
from raftkit_core.types.vote import LeaderId, Vote
from redis_storage.redis_servers import ConfiguredServer

pytestmark = pytest.mark.slow

VOTE = Vote(LeaderId(7, "n1"))
FOREIGN_KEYS = 500
SAVED_NOW_AND_THEN = {"save": "3600 1", "appendonly": "no", "appendfsync": "always"}
"""Settings of an ordinary server: RDB snapshots only, no append-only file."""


@pytest.fixture
def start_configured(redis_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Any]]:
    started: list[ConfiguredServer] = []

    def start(folder: Path | None = None, **settings: str) -> ConfiguredServer:
        chosen = SAVED_NOW_AND_THEN | {name.replace("_", "-"): value for name, value in settings.items()}
        server = ConfiguredServer(redis_binary, folder or tmp_path_factory.mktemp("redis"), chosen)
        server.start()
        started.append(server)
        return server

    yield start
    for server in started:
        server.stop()


def fill(server: ConfiguredServer) -> None:
    """Write keys that belong to another program, and save them in the server's RDB file."""
    server.command("MSET", *(part for number in range(FOREIGN_KEYS) for part in (f"app:{number}", number)))
    server.command("SAVE")


def contents(server: ConfiguredServer) -> dict[bytes, Any]:
    with redis.Redis(port=server.port) as client:
        read = {b"string": client.get, b"hash": client.hgetall, b"list": lambda key: client.lrange(key, 0, -1)}
        return {key: read[client.type(key)](key) for key in client.scan_iter()}


def follow(server: ConfiguredServer, hint: str) -> None:
    """Follow ``hint``: run its CONFIG SET, wait until INFO shows the values that it names, then run CONFIG REWRITE."""
    setting = re.search(r"run CONFIG SET (\S+) (\w[\w-]*)", hint)
    assert setting is not None, hint
    server.command("CONFIG", "SET", *setting.groups())
    awaited = dict(re.findall(r"(aof_\w+):(\d)", hint))
    assert awaited
    while any(str(server.command("INFO", "persistence")[name]) != value for name, value in awaited.items()):
        time.sleep(0.02)
    assert "run CONFIG REWRITE" in hint
    server.command("CONFIG", "REWRITE")


async def write_vote(store: Any) -> None:
    async with store.opened() as log:
        await log.write(LogBatch(vote=VOTE))


async def refusal_hint(store: Any) -> str:
    with pytest.raises(StorageError) as caught:
        await write_vote(store)
    return str(caught.value.hint)


@pytest.mark.claim("fault-R7")
@pytest.mark.parametrize(
    ("name", "bad"),
    [
        ("appendonly", "no"),
        ("appendfsync", "no"),
        ("no-appendfsync-on-rewrite", "yes"),
        ("maxmemory-policy", "allkeys-lru"),
        ("proto-max-bulk-len", "1048576"),
    ],
)
@pytest.mark.thorough(unless=r"redis-7\.0\.15-maxmemory-policy-allkeys-lru")
async def test_a_followed_hint_keeps_every_key(start_configured: Any, store_at: Any, name: str, bad: str) -> None:
    server = start_configured(**({"appendonly": "yes"} | {name: bad}))
    fill(server)
    store = store_at(server)
    follow(server, await refusal_hint(store))
    before = contents(server)
    server.kill()
    server.start()
    assert contents(server) == before
    assert {f"app:{number}".encode() for number in range(FOREIGN_KEYS)} <= set(before)
    await write_vote(store)
    server.kill()
    server.start()
    async with store.opened() as log:
        assert (await log.read_state()).vote == VOTE


@pytest.mark.claim("fault-R7")
@pytest.mark.parametrize("has_witness", [True, False])
async def test_a_log_in_an_append_only_file_that_a_restart_ignored_can_be_recovered(
    start_configured: Any, store_at: Any, tmp_path_factory: Any, has_witness: bool
) -> None:
    """``appendonly yes`` was set while the server ran, but never written to its ``redis.conf``."""
    server = start_configured()
    fill(server)
    server.command("CONFIG", "SET", "appendonly", "yes")
    store = store_at(server)
    if not has_witness:
        store.data_dir = None
    await write_vote(store)
    whole = contents(server)
    server.kill()
    server.start()
    hint = await refusal_hint(store)
    assert "appendonly yes before its last restart? Then" in hint
    assert "copy the folder that CONFIG GET dir names, start another Redis on the copy with appendonly yes" in hint
    left = contents(server)
    copy = tmp_path_factory.mktemp("copy") / "redis"
    shutil.copytree(server.folder, copy)
    (copy / "redis.conf").unlink()
    another = start_configured(copy, appendonly="yes")
    assert contents(another) == whole
    assert contents(server) == left
    store.port = another.port
    async with store.opened() as log:
        assert (await log.read_state()).vote == VOTE
