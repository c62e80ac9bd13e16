"""The HTTP API on the real rules, without a server or a cluster."""

import pytest
from boxoffice.office import HOLD_SECONDS, Office
from boxoffice.web import app, office_of
from fastapi.testclient import TestClient

from raftkit_core.testing import advance, rehearse


@pytest.fixture
def office():
    return rehearse(Office)


@pytest.fixture
def web(office, monkeypatch):
    monkeypatch.setitem(app.dependency_overrides, office_of, lambda: office)
    # No "with": it would run the lifespan, which connects to the nodes.
    return TestClient(app)


def book(web, request, seat):
    return web.post("/bookings", json={"seat": seat, "email": "ann@example.org"}, headers={"Idempotency-Key": request})


def test_a_retry_gets_its_booking_and_another_request_a_refusal(web):
    assert book(web, "first", "A1").json()["id"] == 1
    assert book(web, "first", "A1").json()["id"] == 1
    assert book(web, "second", "A1").status_code == 409


def test_an_expired_or_unknown_booking_cannot_be_paid(web, office):
    book(web, "first", "A1")
    advance(office, seconds=HOLD_SECONDS)
    assert web.post("/bookings/1/payment").json() == {"detail": "booking 1 has expired"}
    assert web.post("/bookings/2/payment").status_code == 404


def test_pages_follow_each_other(web):
    for seat in ("A1", "A2", "A3"):
        book(web, seat, seat)
    first = web.get("/bookings?limit=2").json()
    second = web.get(f"/bookings?limit=2&after={first['cursor']}").json()
    assert [each["seat"] for each in first["bookings"] + second["bookings"]] == ["A3", "A2", "A1"]
    assert second["cursor"] is None
    assert web.get("/bookings?after=nonsense").status_code == 400
