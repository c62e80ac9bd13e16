"""A node without an event loop shows its metrics, and waits for conditions on them."""

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.errors import WaitTimeout
from raftkit_core.node.blocking import SyncWait
from raftkit_core.runtime.metrics import Wait


def test_a_blocking_node_waits_and_shows_metrics() -> None:
    with open_raft("n1", storage="memory:", network="memory:blocking-metrics") as raft:
        with pytest.raises(WaitTimeout):
            raft.wait(0).any_leader()
        values = iter(raft.metrics())
        assert next(values).current_leader is None
        raft.initialize({"n1": Node("memory:blocking-metrics/n1")})
        assert raft.wait(60).any_leader().current_leader == "n1"
        assert next(values).current_leader == raft.metrics().value.current_leader == "n1"
        values.close()


def test_every_condition_has_a_blocking_form() -> None:
    assert [name for name in dir(Wait) if name[0] != "_" and not hasattr(SyncWait, name)] == []
