"""``raftkit storage erase``: a node whose log or state is in Redis starts empty afterwards."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftkit_cli.main import cli
from raftkit_core import Node, open_raft
from raftkit_core.types.kv import Get, Put

pytestmark = pytest.mark.slow


def storage(*words: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(CliRunner().invoke(cli, ["--json", "storage", *words, "--yes"]).stdout)
    return found


def erased(*words: str) -> tuple[list[str], list[str]]:
    """The parts on a server that the command has deleted, and those that it has kept."""
    found = storage("erase", *words)
    assert found["ok"], found
    return list(found["data"]["locations"]), [part for part in found["data"]["kept"] if part != "folder"]


def respelled(url: str) -> str:
    return url.replace("127.0.0.1", "localhost")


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

    def state_keys(self) -> list[bytes]:
        return [key for key in self.keys() if b":kv:" in key]

    def file(self) -> str:
        """The option for a raftkit.toml with the present settings."""
        path = self.folder.with_name("node.toml")
        path.write_text(
            f'[node]\nid = "n1"\ndata_dir = "{self.folder}"\n[storage]\nurl = "{self.storage}"\n'
            f'[state_machine]\nname = "{self.machine}"\n'
        )
        return f"--config={path}"

    def migrate(self, target: str) -> str:
        """Move the log to ``segments``, or to another prefix. Returns the old URL."""
        old = self.storage
        self.storage = "segments:log" if target == "segments" else old.replace(self.prefix, f"{self.prefix}-new")
        assert storage("migrate", "--id=n1", f"--data-dir={self.folder}", f"--from={old}", f"--to={self.storage}")["ok"]
        return old

    def check_data(self) -> None:
        assert self.state_keys() != []
        with self.open() as raft:
            assert raft.read(Get("a")).value == b"1"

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


@pytest.mark.parametrize("log", [True, False])
@pytest.mark.parametrize("named", ["nothing", "the state", "the log"])
def test_a_state_goes_with_its_log_however_the_host_is_spelled(redis_server, store, log, named) -> None:
    node = RedisNode(redis_server, store, log=log)
    node.fill()
    flags = {"the state": f"--state-machine={node.machine}", "the log": f"--storage={node.storage}"}
    words = [node.file(), *([respelled(flags[named])] if named in flags else [])]
    assert erased(*words) == (["state_machine", "log"] if log else ["state_machine"], [])
    assert erased(*words) == ([], [])
    assert node.keys() == []


@pytest.mark.parametrize("log", [True, False])
def test_a_state_goes_with_its_damaged_log(redis_server, store, log) -> None:
    node = RedisNode(redis_server, store, log=log)
    node.fill()
    if log:
        redis_server.command("HSET", f"{{{node.prefix}}}:meta", "identity", "damaged")
    else:
        (node.folder / "raft.db").write_bytes(b"damaged")
    assert "state_machine" in erased(node.file())[0]
    assert node.keys() == []


@pytest.mark.parametrize("target", ["segments", "redis"])
def test_a_repeated_erase_with_an_outdated_file_keeps_the_state(redis_server, store, target) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    outdated = node.file()
    node.migrate(target)
    assert erased(outdated) == (["log"], ["state_machine"])
    assert erased(outdated) == ([], ["state_machine"])
    said = CliRunner().invoke(cli, ["storage", "erase", outdated, "--yes"]).output
    assert "kept the state machine: redis://" in said
    assert f"kept the folder: {node.folder}" in said
    assert "remove its folder" not in said
    node.check_data()


def test_a_retired_log_stays_as_proof_if_only_the_state_is_named(redis_server, store) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    outdated = node.file()
    node.migrate("redis")
    keys = node.keys()
    for _ in range(2):
        assert "--storage" in storage("erase", outdated, f"--state-machine={node.machine}")["error"]["hint"]
    assert node.keys() == keys


@pytest.mark.parametrize("target", ["segments", "redis"])
def test_the_live_state_is_known_under_another_name_of_its_host(redis_server, store, target) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    old = node.migrate(target)
    words = node.file(), f"--storage={old}", f"--state-machine={respelled(node.machine)}"
    assert erased(*words) == (["log"], ["state_machine"])
    assert erased(*words) == ([], ["state_machine"])
    node.check_data()


@pytest.mark.parametrize("target", ["segments", "redis"])
@pytest.mark.parametrize("folder", ["", "-elsewhere"])
@pytest.mark.thorough(unless=r"--elsewhere-segments")
def test_a_repeated_erase_with_flags_only_keeps_the_named_live_state(redis_server, store, target, folder) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    old = node.migrate(target)
    words = "--id=n1", f"--data-dir={node.folder}{folder}", f"--storage={old}", f"--state-machine={node.machine}"
    assert erased(*words) == (["log"], ["state_machine"])
    if (target, folder) == ("segments", ""):  # the folder shows where the log is now
        assert erased(*words) == ([], ["state_machine"])
    else:
        assert "its log may have moved" in storage("erase", *words)["error"]["message"]
    node.check_data()


def test_a_retired_log_is_erased_while_the_node_runs(redis_server, store) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    old = node.migrate("segments")
    with node.open() as raft:
        assert erased(node.file(), f"--storage={old}") == (["log"], ["state_machine"])
        raft.write(Put("b", b"2"))


@pytest.fixture
def replaced(redis_server, store) -> tuple[RedisNode, RedisNode]:
    """The data of a node before and after it got a new store under another prefix, as in a restore."""
    old = RedisNode(redis_server, store)
    old.fill()
    shutil.rmtree(old.folder)
    store.prefix += "-new"
    new = RedisNode(redis_server, store)
    new.fill()
    return old, new


def test_the_old_log_and_state_are_erased_after_a_restore(replaced) -> None:
    old, new = replaced
    words = new.file(), f"--storage={old.storage}", f"--state-machine={old.machine}"
    said = CliRunner().invoke(cli, ["storage", "erase", *words, "--yes"]).output
    assert "remove its folder" not in said
    assert old.keys() == []
    assert erased(*words) == ([], [])
    new.check_data()


@pytest.mark.parametrize("is_named", [False, True])
def test_the_live_state_does_not_go_with_the_log_of_another_store(replaced, is_named) -> None:
    old, new = replaced
    named = [f"--state-machine={respelled(new.machine)}"] if is_named else []
    assert erased(new.file(), f"--storage={old.storage}", *named) == (["log"], ["state_machine"])
    assert erased(new.file(), f"--storage={old.storage}", *named) == ([], ["state_machine"])
    new.check_data()


def test_a_named_log_and_a_named_state_of_different_stores_are_refused(replaced) -> None:
    old, new = replaced
    keys = old.keys()
    assert "not known to belong" in old.erase("--yes", f"--state-machine={new.machine}")["error"]["message"]
    assert old.keys() == keys
    new.check_data()


def test_the_live_log_does_not_go_with_the_state_of_another_store(replaced) -> None:
    old, new = replaced
    assert erased(new.file(), f"--state-machine={old.machine}") == (["state_machine"], ["log"])
    assert erased(new.file(), f"--state-machine={old.machine}") == ([], ["log"])
    assert old.state_keys() == []
    new.check_data()


def test_the_live_state_of_a_restored_store_stays_although_it_records_the_old_one(redis_server, store) -> None:
    old = RedisNode(redis_server, store)
    old.fill()
    backup = str(old.folder.with_name("backup"))
    assert storage("backup", backup, old.file())["ok"]
    shutil.rmtree(old.folder)
    new = RedisNode(redis_server, store, log=False)
    assert storage("restore", backup, new.file())["ok"]
    assert erased(new.file(), f"--storage={old.storage}") == (["log"], ["state_machine"])
    assert new.state_keys() != []


@pytest.mark.parametrize("names_log", [False, True])
def test_the_state_of_a_lost_folder_is_erased_once_it_is_named(redis_server, store, names_log) -> None:
    node = RedisNode(redis_server, store, log=False)
    node.fill()
    shutil.rmtree(node.folder)
    words = [node.file(), *([f"--storage={node.storage}"] if names_log else [])]
    assert "--state-machine" in storage("erase", *words)["error"]["hint"]
    assert node.keys() != []
    assert erased(*words, f"--state-machine={node.machine}") == (["state_machine"], [])
    assert (node.keys(), node.folder.exists()) == ([], False)


def test_the_state_of_a_log_that_its_server_has_lost_is_erased_once_it_is_named(redis_server, store) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    redis_server.command("DEL", f"{{{node.prefix}}}:meta", f"{{{node.prefix}}}:log")
    assert erased(node.file()) == ([], ["state_machine"])
    assert erased(node.file(), f"--state-machine={node.machine}") == (["state_machine"], [])
    assert node.keys() == []


def test_the_dry_run_of_a_migration_checks_the_server(replaced, start_redis, tmp_path: Path) -> None:
    old, new = replaced
    words = "migrate", new.file(), f"--from={new.storage}", "--dry-run"
    assert storage(*words, f"--to={old.storage}")["error"]["code"] == "IDENTITY"
    assert "already has the store" in storage(*words, f"--to={respelled(new.storage)}")["error"]["message"]
    server = start_redis()
    target = f"--to=redis://127.0.0.1:{server.port}/0"
    assert storage(*words, target, f"--to-data-dir={tmp_path / 'other'}")["data"]["written"] is False
    assert (server.command("KEYS", "*"), (tmp_path / "other").exists()) == ([], False)
    server.command("CONFIG", "SET", "no-appendfsync-on-rewrite", "yes")
    assert "no-appendfsync-on-rewrite" in storage(*words, target)["error"]["message"]
    server.stop()
    assert storage(*words, target)["error"]["code"] == "STORAGE"


def test_a_state_that_the_node_has_left_goes_once_that_is_certain(redis_server, store) -> None:
    node = RedisNode(redis_server, store)
    node.fill()
    old = f"--storage={node.migrate('redis')}", f"--state-machine={node.machine}"
    node.machine = node.storage.replace("redis:", "redis-kv:")
    said = CliRunner().invoke(cli, ["storage", "erase", node.file(), *old, "--yes"]).output
    assert "may use it" in said
    assert "stop it, and repeat this" in said
    node.check_data()
    assert erased(node.file(), *old) == (["state_machine"], [])
    assert node.keys() == []
    with node.open() as raft:
        assert raft.read(Get("a")).value == b"1"
