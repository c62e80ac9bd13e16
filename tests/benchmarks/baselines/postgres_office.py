"""The tutorial's box office in SQL. An index on the time of expiry stands in for each timer."""

from __future__ import annotations

from typing import TYPE_CHECKING
from uuid import uuid4

from ..box_office import tutorial

if TYPE_CHECKING:
    import asyncpg

TABLES = """
CREATE TABLE bookings (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, seat text NOT NULL, email text NOT NULL, price numeric NOT NULL,
    made timestamptz NOT NULL DEFAULT now(), status text NOT NULL DEFAULT 'held');
CREATE UNIQUE INDEX ON bookings (seat) WHERE status <> 'expired';
CREATE INDEX ON bookings (email);
CREATE INDEX ON bookings (made) WHERE status = 'held';
CREATE TABLE requests (
    request text PRIMARY KEY, booking bigint NOT NULL, expires timestamptz NOT NULL DEFAULT now() + interval '1 day');
CREATE INDEX ON requests (expires);
CREATE TABLE tickets (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, booking bigint NOT NULL, attempts int NOT NULL DEFAULT 0,
    visible timestamptz NOT NULL DEFAULT now(), receipt text);
CREATE INDEX ON tickets (visible);

CREATE FUNCTION hold(_request text, _seat text, _email text, _price numeric) RETURNS bookings LANGUAGE plpgsql AS $$
DECLARE made bookings; known bigint;
BEGIN
    SELECT booking INTO known FROM requests WHERE request = _request AND expires > now();
    IF FOUND THEN
        SELECT * INTO made FROM bookings WHERE id = known;
    ELSE
        INSERT INTO bookings (seat, email, price) VALUES (_seat, _email, _price) RETURNING * INTO made;
        INSERT INTO requests (request, booking) VALUES (_request, made.id);
    END IF;
    RETURN made;
END $$;

CREATE FUNCTION pay(_id bigint) RETURNS bookings LANGUAGE plpgsql AS $$
DECLARE paid bookings;
BEGIN
    UPDATE bookings SET status = 'paid' WHERE id = _id AND status || '' = 'held' RETURNING * INTO paid;  -- by its id
    IF FOUND THEN
        INSERT INTO tickets (booking) VALUES (_id);
    ELSE
        SELECT * INTO STRICT paid FROM bookings WHERE id = _id AND status = 'paid';
    END IF;
    RETURN paid;
END $$;
"""
NEXT_TICKET = "SELECT id FROM tickets WHERE visible <= now() ORDER BY visible LIMIT 1 FOR UPDATE SKIP LOCKED"
HIDE_TICKET = (
    "UPDATE tickets SET visible = now() + interval '60 s', attempts = attempts + 1, receipt = $1"
    " WHERE id = ({}) RETURNING id, booking"
)


class WithTransactions:
    """One caller. Each command is a transaction of several prepared statements."""

    def __init__(self, connection: asyncpg.Connection) -> None:
        self.db = connection

    async def hold(self, request: str, seat: str, email: str) -> tutorial.Booking:
        async with self.db.transaction():
            known = await self.db.fetchval("SELECT booking FROM requests WHERE request=$1 AND expires > now()", request)
            if known is not None:
                return await self.booking(known)
            insert = "INSERT INTO bookings (seat, email, price) VALUES ($1, $2, $3) RETURNING *"
            row = await self.db.fetchrow(insert, seat, email, tutorial.PRICE)
            await self.db.execute("INSERT INTO requests (request, booking) VALUES ($1, $2)", request, row["id"])
        return tutorial.Booking(**row)

    async def pay(self, id: int) -> tutorial.Booking:
        async with self.db.transaction():
            booking = await self.booking(id, " FOR UPDATE")
            if booking.status == "expired":
                raise tutorial.Refused(f"booking {id} has expired")
            if booking.status == "held":
                booking.status = "paid"
                await self.db.execute("UPDATE bookings SET status = 'paid' WHERE id = $1", id)
                await self.db.execute("INSERT INTO tickets (booking) VALUES ($1)", id)
        return booking

    async def booking(self, id: int, lock: str = "") -> tutorial.Booking:
        if (row := await self.db.fetchrow("SELECT * FROM bookings WHERE id = $1" + lock, id)) is None:
            raise tutorial.NoSuchBooking(f"there is no booking {id}")
        return tutorial.Booking(**row)

    async def take(self, receipt: str) -> asyncpg.Record | None:
        async with self.db.transaction():
            return await self.db.fetchrow(HIDE_TICKET.format("$2"), receipt, await self.db.fetchval(NEXT_TICKET))

    async def ticket(self) -> tutorial.Booking:
        job = await self.take(receipt := uuid4().hex)
        assert job is not None, "a ticket is missing"
        booking = await self.booking(job["booking"])
        done = await self.db.execute("DELETE FROM tickets WHERE id = $1 AND receipt = $2", job["id"], receipt)
        assert done == "DELETE 1", "an ack was refused"
        return booking

    async def totals(self) -> tuple:
        paid = "SELECT sum(price) FROM bookings WHERE status = 'paid'"
        return tuple(await self.db.fetchrow(f"SELECT ({paid}), (SELECT count(*) FROM requests), count(*) FROM tickets"))


class WithFunctions(WithTransactions):
    """One caller. Each command is one call of a function, or one statement."""

    async def hold(self, request: str, seat: str, email: str) -> tutorial.Booking:
        return tutorial.Booking(
            **await self.db.fetchrow("SELECT * FROM hold($1, $2, $3, $4)", request, seat, email, tutorial.PRICE)
        )

    async def pay(self, id: int) -> tutorial.Booking:
        return tutorial.Booking(**await self.db.fetchrow("SELECT * FROM pay($1)", id))

    async def take(self, receipt: str) -> asyncpg.Record | None:
        return await self.db.fetchrow(HIDE_TICKET.format(NEXT_TICKET), receipt)
