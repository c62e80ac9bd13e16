"""The rules on one object without a cluster, and then among crashes and broken networks. No test sleeps."""

import asyncio
from contextlib import suppress

import pytest
from boxoffice.office import HOLD_SECONDS, PRICE, Office, Refused

from raftkit_core.errors import RaftError
from raftkit_core.testing import advance, rehearse


def test_a_seat_is_free_again_when_its_hold_expires():
    office = rehearse(Office)
    office.hold("first", "A1", "ann@example.org").result()
    with pytest.raises(Refused):
        office.hold("second", "A1", "bob@example.org").result()
    advance(office, seconds=HOLD_SECONDS)
    assert office.hold("third", "A1", "bob@example.org").result().id == 2


def test_paying_twice_gives_one_ticket():
    office = rehearse(Office)
    office.hold("first", "A1", "ann@example.org").result()
    office.pay(1).result()
    advance(office, seconds=HOLD_SECONDS)
    office.pay(1).result()
    assert office.tickets.counts().result().ready == 1
    assert office.revenue().result() == PRICE


@pytest.mark.raftkit_cluster(nodes=3, machine=Office)
async def test_retried_requests_book_once_among_faults(raftkit_cluster):
    office, booked = Office(raftkit_cluster), []
    faults = asyncio.create_task(raftkit_cluster.disturb(15))
    while len(booked) < 50:
        with suppress(RaftError):
            booked.append(await office.hold(f"request {len(booked)}", f"A{len(booked)}", "ann@example.org"))
        await asyncio.sleep(0.3)
    await faults
    await raftkit_cluster.settle()
    assert await office.bookings_of("ann@example.org") == booked
