"""``raftkit status`` shows who holds what and who waits."""

import re
from typing import Any

import msgspec
import pytest
from held_places import fill_lines

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_http import SyncClient


@pytest.mark.slow
def test_status_shows_the_longest_wait_queues_first_within_80_columns(raftkit: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("raftkit_cli.invocation.output.is_terminal", lambda stream: True)
    (url,) = free_urls(1)
    with open_raft("n1", storage="memory:", network=url, initial_cluster={"n1": Node(url)}) as raft:
        assert "HELD BY" not in raftkit("status", endpoint=url).stdout
        sessions = raft.run(fill_lines)
        text = raftkit("status", endpoint=url).stdout
        places = raftkit.json("status", endpoint=url)["data"]["places"]
        ages = re.compile(r"'age_ms': \d+")
        assert ages.sub("", str(places)) == ages.sub("", str(msgspec.to_builtins(raft.list_places())))
        with SyncClient([url]) as client:
            assert client.list_places("elect/<img s").names == 1
            assert len(client.list_places(limit=1000).lines) == 13
    summary, _, *rows = text.split("\n\n")[1].splitlines()
    assert summary == "locks and registrations: 16 held, 6 waiting; 10 of 13 names shown"
    assert " ".join(rows[0].split()) == f"lock/report session {sessions[0]} session {sessions[1]} +4"
    assert rows[1].split() == ["elect/scheduler", "10.0.0.5:8000", "10.0.0.6:8000"]
    assert all(row.isprintable() and len(row) + row.count("長") <= 80 for row in rows)
    assert [each["session"] for each in places["lines"][0]["waiters"]] == sessions[1:4]
    assert len(places["lines"][2]["holders"][0]["label"]) == 64


def test_status_works_with_a_client_that_cannot_list_locks(raftkit: Any) -> None:
    assert raftkit.json("status")["data"]["places"] is None
