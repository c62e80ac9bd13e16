"""A pytest plugin that runs a test on every included or generated adapter. ``-m matrix`` selects these tests."""

import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from redis_storage.redis_servers import BINARIES, NO_SERVER, STRICT, RedisServer

FILE_URLS = {"segments": "segments:log", "sqlite": "sqlite:raft.db", "scaffold": "fresh:raft.log"}
SERVERS = sorted(BINARIES) or ["redis"]
STORAGES = [*FILE_URLS, *SERVERS]
GENERATED = "scaffold+fresh-kv"
DURABLE = ["sqlite+sqlite-kv", GENERATED, *(f"{server}+redis-kv" for server in SERVERS)]


def on(*kinds, without_scaffolds=""):
    """Give the fixture ``adapters`` each of ``kinds``: a storage, and perhaps ``+`` and a state machine. A test that
    leaves out the generated adapters must give its reason, because they promise what the included ones do."""
    needed = GENERATED if any("+" in kind for kind in kinds) else "scaffold"
    assert needed in kinds or without_scaffolds, f"add {needed}, or give the reason as without_scaffolds"
    cases = [pytest.param(kind, marks=[pytest.mark.matrix, pytest.mark.slow]) for kind in kinds]
    return pytest.mark.parametrize("adapters", cases, indirect=True)


every_storage = on(*STORAGES)
every_durable_machine = on(*DURABLE)
every_adapter = on(*STORAGES, *DURABLE)


class Adapters:
    """The URLs of one kind of storage and state machine. Each data folder gets a Redis server of its own."""

    def __init__(self, kind, start_server=None):
        self.kind, _, self._machine = kind.partition("+")
        self.servers = {}
        self._start_server = start_server

    def storage(self, folder="n1"):
        return FILE_URLS.get(self.kind) or f"redis://{self._address(folder)}"

    def machine(self, folder="n1"):
        return f"redis-kv://{self._address(folder)}" if self._machine == "redis-kv" else self._machine or "kv"

    def options(self, folder="n1"):
        """Arguments of ``open_raft``."""
        return {"data_dir": folder, "storage": self.storage(folder), "state_machine": self.machine(folder)}

    def flags(self, folder="n1"):
        return "--storage", self.storage(folder), "--state-machine", self.machine(folder)

    def rewrite_server_files(self, folder):
        server = self.servers[folder]
        server.command("BGREWRITEAOF")
        while server.command("INFO")["aof_rewrite_in_progress"]:
            time.sleep(0.02)

    def _address(self, folder):
        if folder not in self.servers:
            self.servers[folder] = self._start_server(self.kind)
        # The manual asks for takeover=true in containers.
        return f"127.0.0.1:{self.servers[folder].port}/0?takeover=true&timeout_ms=40s"


@pytest.fixture(scope="session")
def scaffold_path(tmp_path_factory):
    """The import path of what ``raftkit plugins new`` writes for the storage ``fresh`` and the machine ``fresh-kv``.
    The machine gets keys in place of its accounts, as an author would change it."""
    from raftkit_cli.plugins.scaffold import check_name, render, write_package

    files = {}
    for kind, name in (("storage", "fresh"), ("state-machine", "fresh-kv")):
        files |= render(kind, names := check_name(name))
        info = f"src/{names.module}-0.1.0.dist-info"
        files[f"{info}/METADATA"] = f"Metadata-Version: 2.1\nName: {names.distribution}\nVersion: 0.1.0\n"
        files[f"{info}/entry_points.txt"] = f"[raftkit]\n{name} = {names.module}.plugin\n"
    files["src/raftkit_fresh_kv/accounts.py"] = Path(__file__).with_name("keys_for_the_scaffold.py").read_text()
    files["src/raftkit_fresh_kv/machine.py"] += (
        "from raftkit_core.kv.codec import KvCodec\nFreshKvMachine.name, FreshKvMachine.codec = 'kv/1', KvCodec()\n"
    )
    write_package(folder := tmp_path_factory.mktemp("scaffold"), files)
    return folder / "src"


@pytest.fixture
def make_adapters(request, tmp_path_factory, monkeypatch):
    def start_server(kind):
        if kind not in BINARIES:
            pytest.skip(NO_SERVER)
        # Without compression, a test can search the server's files.
        server = RedisServer(BINARIES[kind], tmp_path_factory.mktemp("redis"), STRICT | {"rdbcompression": "no"})
        server.start()
        stack.callback(server.stop)
        return server

    def make(kind):
        if kind.startswith("scaffold"):
            path = str(request.getfixturevalue("scaffold_path"))
            monkeypatch.setattr(sys, "path", [*sys.path, path])
            monkeypatch.setenv("PYTHONPATH", path, prepend=os.pathsep)
        return Adapters(kind, start_server)

    with ExitStack() as stack:
        yield make


@pytest.fixture
def adapters(request, make_adapters):
    return make_adapters(request.param)
