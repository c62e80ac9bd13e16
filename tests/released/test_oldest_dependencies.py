"""The oldest dependencies that the packages admit are enough for a cluster and for the storage kit."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import clean_commands
import pytest
from old_version import PACKAGES, ROOT, STEP_S

from redis_storage.redis_servers import BINARIES, NO_SERVER, STRICT, RedisServer

pytestmark = [pytest.mark.installs, pytest.mark.timeout(300)]

EXTRAS = {"raftkit-core": "[testing]", "raftkit-http": "[tls,fast]"}

Command = Callable[..., str]


@pytest.fixture(scope="module")
def raftkit(tmp_path_factory: pytest.TempPathFactory) -> Command:
    """The ``raftkit`` command of an environment with the lowest version of every direct dependency."""
    if shutil.which("uv") is None:
        pytest.skip("needs uv on PATH: see CONTRIBUTING.md")
    folder = tmp_path_factory.mktemp("oldest")
    clean_commands.run("uv", "venv", "-q", "--python", sys.executable, "environment", cwd=folder, seconds=STEP_S)
    clean_commands.run(
        *("uv", "pip", "install", "-q", "--no-config", "--no-sources", "--resolution", "lowest-direct"),
        *("--python", "environment", *(f"{ROOT / name}{EXTRAS.get(name, '')}" for name in PACKAGES)),
        cwd=folder,
        seconds=STEP_S,
    )

    def run(*words: str) -> str:
        command = folder / "environment" / "bin" / "raftkit"
        return clean_commands.run(command, *words, cwd=folder, seconds=240, RAFTKIT_CONFIG_DIR=str(folder))

    return run


def test_a_cluster_loses_nothing(raftkit: Command) -> None:
    raftkit("demo", "--storage", "sqlite:", "--deadline", "180s")


def test_sqlite_keeps_the_storage_contract(raftkit: Command) -> None:
    raftkit("plugins", "check", "sqlite:n1.db")


@pytest.mark.skipif(not BINARIES, reason=NO_SERVER)
def test_redis_keeps_the_storage_contract(raftkit: Command, tmp_path: Path) -> None:
    server = RedisServer(next(iter(BINARIES.values())), tmp_path, dict(STRICT))
    server.start()
    try:
        raftkit("plugins", "check", f"redis://127.0.0.1:{server.port}/0?prefix={{case}}")
    finally:
        server.stop()
