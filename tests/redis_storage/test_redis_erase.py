"""``raftkit storage erase``: a node whose log or state is in Redis starts empty afterwards."""

from __future__ import annotations

import json
import shutil
from typing import Any

import pytest
from click.testing import CliRunner

from raftkit_cli.main import cli
from raftkit_core import Node, open_raft
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.slow


class RedisNode:
    def __init__(self, server: Any, store: Any, *, log: bool = True, machine: bool = True) -> None:
        self.server, self.prefix, self.folder = server, store.prefix, store.data_dir / "data"
        url = store.url("takeover=true")
        self.storage = url if log else "sqlite:raft.db"
        self.machine = url.replace("redis:", "redis-kv:") if machine else "kv"

    def open(self) -> Any:
        network = f"memory:{self.prefix}"
        return open_raft("n1", storage=self.storage, state_machine=self.machine, network=network, data_dir=self.folder)

    def fill(self) -> None:
        with self.open() as raft:
            raft.initialize({"n1": Node(f"memory:{self.prefix}/n1")})
            raft.write(Put("a", b"1"))

    def keys(self) -> list[bytes]:
        return sorted(self.server.command("KEYS", f"{{{self.prefix}}}*"))

    def erase(self, *words: str) -> dict[str, Any]:
        own = ["--id=n1", f"--data-dir={self.folder}", f"--storage={self.storage}", f"--state-machine={self.machine}"]
        found: dict[str, Any] = json.loads(CliRunner().invoke(cli, ["--json", "storage", "erase", *own, *words]).stdout)
        return found


@pytest.mark.parametrize(("log", "machine"), [(True, False), (False, True), (True, True)])
def test_the_node_starts_empty_afterwards(redis_server: Any, store: Any, log: bool, machine: bool) -> None:
    node = RedisNode(redis_server, store, log=log, machine=machine)
    node.fill()
    neighbour = f"{{{node.prefix}2}}:kv:meta"
    redis_server.command("SET", neighbour, "stays")
    assert len(node.erase("--yes")["data"]["locations"]) == log + machine
    assert (node.keys(), redis_server.command("GET", neighbour)) == ([], b"stays")
    shutil.rmtree(node.folder)
    with node.open() as raft:
        assert (raft.status().last_log_index, raft.status().applied) == (None, None)


def test_damaged_data_is_erased_when_the_folder_is_lost(redis_server: Any, store: Any) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    shutil.rmtree(node.folder)
    redis_server.command("HSET", f"{{{node.prefix}}}:meta", "identity", "damaged")
    redis_server.command("DEL", f"{{{node.prefix}}}:kv:meta")
    redis_server.command("HSET", f"{{{node.prefix}}}:kv:data:7", "left", "over")
    assert node.erase("--yes")["data"]["erased"] is True
    assert (node.keys(), node.folder.exists()) == ([], False)
    assert node.erase("--yes")["data"]["erased"] is False


def test_nothing_is_erased_by_mistake(redis_server: Any, store: Any) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    keys = node.keys()
    assert len(node.erase("--dry-run")["data"]["locations"]) == 2
    assert node.erase()["error"]["code"] == "CONFIRMATION_REQUIRED"
    assert node.erase("--yes", "--id=n2")["error"]["code"] == "IDENTITY"
    assert node.erase("--yes", "--cluster=other")["error"]["code"] == "IDENTITY"
    with node.open():
        assert node.erase("--yes")["error"]["code"] == "STORAGE_LOCKED", "in spite of takeover=true"
        node.storage, node.machine = (url.replace("takeover=true&", "") for url in (node.storage, node.machine))
        assert node.erase("--yes", f"--data-dir={node.folder}-wrong")["error"]["code"] == "STORAGE_LOCKED"
    redis_server.command("SET", f"{{{node.prefix}}}:meta", "another program's")
    assert "another program" in node.erase("--yes")["error"]["message"]
    assert node.keys() == keys


@pytest.mark.parametrize("target", ["segments", "redis"])
def test_erasing_a_retired_log_keeps_the_state_that_the_node_uses(redis_server: Any, store: Any, target: str) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    new = "segments:log" if target == "segments" else node.storage.replace(node.prefix, f"{node.prefix}-new")
    place = ["--id=n1", f"--data-dir={node.folder}"]
    moved = CliRunner().invoke(cli, ["storage", "migrate", *place, f"--from={node.storage}", f"--to={new}", "--yes"])
    assert moved.exit_code == 0, moved.output
    settings = node.folder / "raftkit.toml"
    settings.write_text(f'[storage]\nurl = "{new}"\n')
    state = sorted(redis_server.command("KEYS", f"{{{node.prefix}}}:kv:*"))
    assert list(node.erase("--yes")["data"]["locations"]) == ["log"]
    assert node.erase("--yes", "-c", str(settings))["data"]["locations"] == {}, "when it is repeated"
    assert node.keys() == state != []
    node.storage = new
    assert "state_machine" in node.erase("--yes")["data"]["locations"]
