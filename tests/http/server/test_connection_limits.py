"""Which connections a listener keeps when there are too many."""

from __future__ import annotations

import pytest

from raftkit_http.server.connection_limits import IDLE_SECONDS, ConnectionSlots


class FakeConnection:
    def __init__(self, host: str = "a", *, idle_since: float | None = None, is_peer: bool = False) -> None:
        self.host = host
        self.idle_since = idle_since
        self.is_peer = is_peer
        self.is_dropped = False

    def drop(self) -> None:
        self.is_dropped = True


NOW = 100.0
LONG_AGO = NOW - IDLE_SECONDS


def places_with(*connections: FakeConnection, per_address_max: int = 10**6) -> ConnectionSlots[FakeConnection]:
    """Places with room for exactly these, and for two surplus connections."""
    places: ConnectionSlots[FakeConnection] = ConnectionSlots(
        total_max=len(connections), per_address_max=per_address_max, surplus_max=2
    )
    for connection in connections:
        places.add(connection)
    return places


@pytest.mark.parametrize("per_address_max", [10**6, 1060], ids=["all", "one address"])
def test_newcomers_take_the_places_of_idle_connections_however_many_work(per_address_max: int) -> None:
    working = [FakeConnection() for _ in range(1000)]
    idle = [FakeConnection(idle_since=LONG_AGO) for _ in range(60)]
    places = places_with(*working, *idle, per_address_max=per_address_max)
    for number in range(60):
        assert places.has_room("a", NOW)
        assert sum(connection.is_dropped for connection in idle) == number + 1
        places.add(FakeConnection())
    assert not places.has_room("a", NOW), "all work"
    assert not any(connection.is_dropped for connection in working)
    assert (len(places), places.dropped) == (1060, 60)


def test_peers_and_connections_that_were_just_used_keep_their_places() -> None:
    kept = [FakeConnection(idle_since=0, is_peer=True), FakeConnection(idle_since=LONG_AGO + 0.1)]
    places = places_with(*kept)
    assert not places.has_room("b", NOW)
    assert places.has_room("b", NOW + 1)
    assert [connection.is_dropped for connection in kept] == [False, True]


def test_the_address_with_the_most_connections_gives_way_if_it_has_an_idle_one() -> None:
    lone, *many = (FakeConnection(host, idle_since=0) for host in "baaa")
    places = places_with(lone, *many)
    assert places.has_room("c", NOW)
    assert [connection.is_dropped for connection in (lone, *many)] == [False, True, False, False]
    for connection in many:
        connection.idle_since = None
    places.add(FakeConnection("c"))
    assert places.has_room("c", NOW)
    assert lone.is_dropped


def test_a_surplus_place_is_for_whoever_sends_a_request_at_once() -> None:
    places = places_with(FakeConnection())
    silent, asking, third = FakeConnection(idle_since=NOW), FakeConnection(), FakeConnection()
    assert all(places.add_surplus(connection, NOW) for connection in (silent, asking, third))
    assert (silent.is_dropped, asking.is_dropped) == (True, False)
    assert not places.add_surplus(FakeConnection(), NOW)
    places.remove(asking)
    assert places.add_surplus(FakeConnection(), NOW)
