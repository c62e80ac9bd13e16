"""A dependency that is installed but too old is named when a store or server is opened."""

import importlib.metadata
import json
import shlex
import sys
from importlib import metadata
from types import SimpleNamespace
from typing import Any

import pytest

from raftkit_core import load_plugins
from raftkit_core.errors import BrokenPlugin
from raftkit_core.plugins.install_hints import install_hint, merged_install_hints
from raftkit_core.plugins.plugin import check_dependencies


@pytest.fixture
def pretend(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that fakes the installed version of one distribution."""
    real = metadata.version

    def install(name: str, version: str) -> None:
        monkeypatch.setattr(metadata, "version", lambda asked: version if asked == name else real(asked))
        check_dependencies.cache_clear()

    return install


@pytest.mark.parametrize(
    ("url", "needs", "package"),
    [("sqlite:raft.db", "msgspec", "raftkit-sqlite"), ("redis://127.0.0.1:1/0", "redis", "raftkit-redis")],
)
def test_a_dependency_that_is_too_old_is_named(url: str, needs: str, package: str, pretend: Any, context: Any) -> None:
    pretend(needs, "0.19.0")
    with pytest.raises(BrokenPlugin, match=f"it needs {needs} [0-9.]+ or later, 0.19.0 is installed") as refused:
        load_plugins().log_storage(url, context)
    assert (
        refused.value.hint == f"for the environment {sys.prefix}, in raftkit's source folder: "
        f"pip install ./raftkit-core ./{package}"
    )


@pytest.mark.parametrize("version", ["8.2.1", "8.2.1rc1", "8.10", "9"])
def test_newer_dependencies_and_third_party_packages_pass_the_version_check(version: str, pretend: Any) -> None:
    pretend("aiosqlite", version)
    check_dependencies("raftkit-sqlite")
    pretend("aiosqlite", "0.1")
    check_dependencies("raftkit-lmdb")


@pytest.mark.parametrize(
    ("installed", "enough"), [("0.22.0", False), ("0.22.1", True), ("0.22.1.0", True), ("0.3", False)]
)
def test_versions_are_compared_as_numbers(installed: str, enough: bool, pretend: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(metadata, "requires", lambda _name: ["aiosqlite>=0.22.1", 'other>=9; extra == "tls"'])
    pretend("aiosqlite", installed)
    if enough:
        check_dependencies("raftkit-sqlite")
    else:
        with pytest.raises(ImportError, match=r"it needs aiosqlite 0\.22\.1 or later"):
            check_dependencies("raftkit-sqlite")


def test_after_an_installation_from_git_the_hint_names_that_commit(monkeypatch):
    origin = json.dumps({"url": "file:///raftkit", "vcs_info": {"commit_id": "abc"}})
    monkeypatch.setattr(importlib.metadata, "distribution", lambda _: SimpleNamespace(read_text=lambda _: origin))
    merged = merged_install_hints([install_hint("raftkit-http"), install_hint("raftkit-redis")])
    assert shlex.split(merged.partition("pip install")[2]) == [
        f"git+file:///raftkit@abc#subdirectory=raftkit-{x}" for x in ("core", "http", "redis")
    ]
