"""The help and simple commands start quickly, because they import only what they need."""

import subprocess
import sys
from typing import Any

import pytest

pytestmark = pytest.mark.slow

HEAVY = {"aiohttp", "redis", "aiosqlite", "rich", "msgspec", "pluggy", "asyncio", "platformdirs", "psutil"}

PROGRAM = """
import sys
from raftkit_cli.main import cli
try:
    cli.main({arguments!r})
except SystemExit:
    pass
print("MODULES", *sys.modules)
"""


def _imported(*arguments: str) -> set[str]:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(arguments=list(arguments))], capture_output=True, text=True, check=True
    )
    return set(done.stdout.rpartition("MODULES")[2].split())


@pytest.mark.parametrize("arguments", [("--help",), ("-h",), ("--version",), ("nosuchoption", "--help")])
@pytest.mark.thorough(unless="arguments1")
def test_the_top_level_help_imports_no_heavy_module(arguments: tuple[str, ...]) -> None:
    unwanted = HEAVY if arguments[0] != "nosuchoption" else {"aiohttp", "redis", "aiosqlite", "rich"}
    assert not _imported(*arguments) & unwanted


@pytest.mark.thorough
def test_the_help_of_a_subcommand_imports_no_driver() -> None:
    imported = _imported("kv", "put", "--help")
    assert not imported & {"aiohttp", "redis", "aiosqlite", "rich", "raftkit_core.offline.store"}


@pytest.mark.thorough
def test_reading_a_key_imports_only_a_client(serving: Any) -> None:
    with serving() as url:
        imported = _imported("-e", url, "kv", "get", "absent")
    assert "raftkit_http.client.base" in imported
    unwanted = (
        *("aiohttp.web", "cryptography", "redis", "sqlite3", "raftkit_redis", "raftkit_sqlite"),
        *(f"raftkit_core.{name}" for name in ("engine", "runtime", "requests", "node", "services")),
        *("raftkit_core.replicated", "raftkit_core.offline"),
        *(f"raftkit_http.{name}" for name in ("server", "api", "routes", "peer", "client.pipeline")),
        *("raftkit_cli.cluster", "raftkit_cli.node"),
    )
    assert not imported.intersection(unwanted)
