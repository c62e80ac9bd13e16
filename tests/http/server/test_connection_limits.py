"""Which connections a listener keeps when there are too many."""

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
    """Slots for exactly these connections, and for two surplus ones."""
    slots: ConnectionSlots[FakeConnection] = ConnectionSlots(
        total_max=len(connections), per_address_max=per_address_max, surplus_max=2
    )
    for connection in connections:
        slots.add(connection)
    return slots


@pytest.mark.parametrize("per_address_max", [10**6, 1060], ids=["all", "one address"])
def test_new_connections_replace_idle_ones_however_many_are_busy(per_address_max: int) -> None:
    working = [FakeConnection() for _ in range(1000)]
    idle = [FakeConnection(idle_since=LONG_AGO) for _ in range(60)]
    slots = places_with(*working, *idle, per_address_max=per_address_max)
    for number in range(60):
        assert slots.has_free_slot("a", NOW)
        assert sum(connection.is_dropped for connection in idle) == number + 1
        slots.add(FakeConnection())
    assert not slots.has_free_slot("a", NOW), "all work"
    assert not any(connection.is_dropped for connection in working)
    assert (len(slots), slots.dropped) == (1060, 60)


def test_peers_and_recently_used_connections_keep_their_slots() -> None:
    kept = [FakeConnection(idle_since=0, is_peer=True), FakeConnection(idle_since=LONG_AGO + 0.1)]
    slots = places_with(*kept)
    assert not slots.has_free_slot("b", NOW)
    assert slots.has_free_slot("b", NOW + 1)
    assert [connection.is_dropped for connection in kept] == [False, True]


def test_the_address_with_the_most_connections_loses_an_idle_one_first() -> None:
    lone, *many = (FakeConnection(host, idle_since=0) for host in "baaa")
    slots = places_with(lone, *many)
    assert slots.has_free_slot("c", NOW)
    assert [connection.is_dropped for connection in (lone, *many)] == [False, True, False, False]
    for connection in many:
        connection.idle_since = None
    slots.add(FakeConnection("c"))
    assert slots.has_free_slot("c", NOW)
    assert lone.is_dropped


def test_a_surplus_slot_is_kept_only_by_sending_a_request_at_once() -> None:
    slots = places_with(FakeConnection())
    silent, asking, third = FakeConnection(idle_since=NOW), FakeConnection(), FakeConnection()
    assert all(slots.add_surplus(connection, NOW) for connection in (silent, asking, third))
    assert (silent.is_dropped, asking.is_dropped) == (True, False)
    assert not slots.add_surplus(FakeConnection(), NOW)
    slots.remove(asking)
    assert slots.add_surplus(FakeConnection(), NOW)
