"""``raftkit --help`` is quick because it imports nothing it does not show."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftkit_cli.main import Root

HEAVY = {"aiohttp", "redis", "aiosqlite", "rich", "msgspec", "pluggy", "asyncio", "platformdirs"}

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
def test_the_top_level_help_imports_no_heavy_module(arguments: tuple[str, ...]) -> None:
    unwanted = HEAVY if arguments[0] != "nosuchoption" else {"aiohttp", "redis", "aiosqlite", "rich"}
    assert not _imported(*arguments) & unwanted


def test_the_help_of_a_subcommand_imports_no_driver() -> None:
    imported = _imported("kv", "put", "--help")
    assert not imported & {"aiohttp", "redis", "aiosqlite", "rich", "raftkit_core.offline.store"}


def test_the_top_level_help_matches_the_help_of_each_subcommand() -> None:
    import importlib

    for target, line in Root.lazy.values():
        module, _, attribute = target.partition(":")
        command = getattr(importlib.import_module(module), attribute)
        assert command.get_short_help_str(limit=100).rstrip(".") == line.rstrip(".")
