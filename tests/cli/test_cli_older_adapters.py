"""If an adapter is too old for a feature, the error names the package to upgrade."""

from importlib import metadata
from pathlib import Path

import pytest
from adapter_matrix import SERVERS

from raftkit_core.admin.client import ClusterClient
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_http.client.base import HttpClusterClient
from raftkit_redis.log_storage import RedisLogStorage
from raftkit_sqlite import SqliteLogStorage


@pytest.fixture
def older(monkeypatch):
    version = metadata.version
    adapters = ("raftkit-http", "raftkit-redis", "raftkit-sqlite")
    monkeypatch.setattr(metadata, "version", lambda name: "0.1.13" if name in adapters else version(name))


def test_a_client_without_a_method(raftkit, older, serving, monkeypatch):
    monkeypatch.setattr(HttpClusterClient, "autopilot_status", ClusterClient.autopilot_status)
    with serving() as url:
        assert "upgrade raftkit-http 0.1.13" in raftkit("autopilot", "show", endpoint=url).stderr


@pytest.mark.slow
def test_a_storage_without_scrub(raftkit, older, keeper, monkeypatch):
    keeper.make("n1", snapshot=Path("saved"))
    monkeypatch.setattr(SqliteLogStorage, "scrub", RaftLogStorage.scrub)
    hint = raftkit.json("storage", "scrub", "1", "--id", "n1", code=10)["error"]["hint"]
    assert "pip install ./raftkit-core ./raftkit-sqlite" in hint


def test_a_storage_that_cannot_erase_is_not_reported_as_empty(raftkit, older, make_adapters, monkeypatch):
    monkeypatch.setattr(RedisLogStorage, "erase_remote_data", RaftLogStorage.erase_remote_data)
    error = raftkit.json("storage", "erase", "--id", "n1", *make_adapters(SERVERS[0]).flags(), code=10)["error"]
    assert "upgrade raftkit-redis 0.1.13" in error["hint"]


def test_an_unknown_option_suggests_an_upgrade_only_if_there_is_one(raftkit, request):
    words = "storage", "info", "--id", "n1", "--data-dir", ".", "--storage", "sqlite:raft.db?newer=1"
    assert "upgrade" not in raftkit(*words).stderr
    request.getfixturevalue("older")
    assert "upgrade raftkit-sqlite 0.1.13" in raftkit(*words).stderr
