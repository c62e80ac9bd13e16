"""Ports for tests: a port is not given out again while it waits for its server."""

from __future__ import annotations

import itertools
import os
import socket

import pytest

from raftkit_core.testing import ports
from raftkit_core.testing.ports import LOCAL, free_ports, free_urls


def test_ports_lie_below_those_of_outgoing_connections_and_are_not_given_twice() -> None:
    given = [port for _ in range(20) for port in free_ports(5)]
    assert len(set(given)) == 100
    assert max(given) < 32_768
    assert free_urls(1)[0].startswith(f"http://{LOCAL}:1")
    assert free_ports(0) == []


@pytest.mark.parametrize("distance", [1, ports.RANGES, 2 * ports.RANGES])
def test_parallel_processes_get_different_ports(monkeypatch: pytest.MonkeyPatch, distance: int) -> None:
    monkeypatch.setattr(ports, "_is_free", lambda port: True)  # a probe could disturb the worker that owns the port
    monkeypatch.setattr(ports, "_next", itertools.count())
    here = set(free_ports(50))
    pid = os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: pid + distance)
    monkeypatch.setattr(ports, "_next", itertools.count())
    assert not here & set(free_ports(50))


def test_a_port_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "PORTS_PER_RANGE", 2)
    monkeypatch.setattr(ports, "FIRST", ports.FIRST - 2 * ports.RANGES)  # below the ports of the other workers
    first, second = sorted(free_ports(2))
    with socket.socket() as taken:
        taken.bind((LOCAL, first))
        taken.listen()
        assert free_ports(1) == [second]
        with pytest.raises(OSError, match="no 2 free ports"):
            free_ports(2)
