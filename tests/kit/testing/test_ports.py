"""Ports for tests: a port is not given out again while it waits for its server."""

import os
import socket
from functools import cache

import pytest

from raftkit_core.testing import ports
from raftkit_core.testing.conformance.kit import resources
from raftkit_core.testing.ports import LOCAL, PORTS_PER_RANGE, free_ports, free_urls


def test_ports_lie_below_those_of_outgoing_connections_and_are_not_given_twice():
    given = [port for _ in range(20) for port in free_ports(5)]
    assert len(set(given)) == 100
    assert max(given) < 32_768
    assert free_urls(1)[0].startswith(f"http://{LOCAL}:1")
    assert free_ports(0) == []


def test_a_port_in_use_is_skipped():
    with socket.create_server((LOCAL, *free_ports(1))) as taken:
        others = [port for _ in range(PORTS_PER_RANGE) for port in free_ports(1)]
        assert taken.getsockname()[1] not in others
        with pytest.raises(OSError, match="no 499 free ports"):
            free_ports(PORTS_PER_RANGE - 1)


@pytest.fixture
def ports_of(monkeypatch):
    """A function that returns all ports of a made-up process. There are two small ranges below the usual ones."""
    own_range = (free_ports(1)[0] - ports.FIRST) // PORTS_PER_RANGE  # keeps apart the workers that run these tests
    monkeypatch.setattr(ports, "FIRST", ports.FIRST - 20 * (own_range + 1))
    monkeypatch.setattr(ports, "RANGES", 2)
    monkeypatch.setattr(ports, "PORTS_PER_RANGE", 10)
    monkeypatch.setattr(ports, "RESERVATIONS", [])
    monkeypatch.setattr(ports, "_ports_of", cache(ports._ports_of.__wrapped__))

    def ports_of(process):
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: process)
            return set(free_ports(9))

    yield ports_of
    for reservation in ports.RESERVATIONS:
        reservation.close()


@pytest.mark.parametrize("other", [101, 102])
def test_two_processes_get_different_ports_whatever_their_ids(ports_of, other):
    assert ports_of(100).isdisjoint(ports_of(other))


def test_a_process_that_finds_all_ranges_reserved_shares_one(ports_of):
    first, second, third = map(ports_of, (100, 101, 102))
    assert third == first != second


def test_the_kit_does_not_take_a_reservation_for_a_leak(ports_of, tmp_path):
    before = resources(tmp_path)
    ports_of(100)
    assert ports.RESERVATIONS
    assert resources(tmp_path) <= before
