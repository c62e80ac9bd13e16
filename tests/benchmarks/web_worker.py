"""A process of a web site: it has one blocking connection, and holds a seat for every three look-ups."""

import asyncio
import gc
import json
import random
import sys
import time
from uuid import uuid4

from raftkit_http import SyncClient

from .box_office import tutorial
from .cluster import answer_requests


class OnRaftkit:
    def __init__(self, urls):
        self._office = tutorial.Office(SyncClient(urls, timeout=30, retry_writes=True))

    def hold(self, *arguments):
        return self._office.hold(*arguments).result()

    def booking(self, id):
        return self._office.booking(id).result()


class WithTransactions:
    """As in ``baselines/postgres_office.py``, through psycopg. Every statement is prepared."""

    def __init__(self, port, schema):
        import psycopg

        target = {"host": "127.0.0.1", "port": port, "user": "postgres", "options": f"-c search_path={schema}"}
        self.db = psycopg.connect(**target, autocommit=True, prepare_threshold=0, row_factory=psycopg.rows.dict_row)
        self._cursor = self.db.cursor(binary=True)

    def row(self, statement, *values):
        return self._cursor.execute(statement, values).fetchone()

    def hold(self, request, seat, email):
        with self.db.transaction():
            if known := self.row("SELECT booking FROM requests WHERE request = %s AND expires > now()", request):
                return self.booking(known["booking"])
            insert = "INSERT INTO bookings (seat, email, price) VALUES (%s, %s, %s) RETURNING *"
            row = self.row(insert, seat, email, tutorial.PRICE)
            self._cursor.execute("INSERT INTO requests (request, booking) VALUES (%s, %s)", (request, row["id"]))
        return tutorial.Booking(**row)

    def booking(self, id):
        return tutorial.Booking(**self.row("SELECT * FROM bookings WHERE id = %s", id))


class WithFunctions(WithTransactions):
    def hold(self, *arguments):
        return tutorial.Booking(**self.row("SELECT * FROM hold(%s, %s, %s, %s)", *arguments, tutorial.PRICE))


class Worker:
    def __init__(self, urls, port):
        self._sides = [OnRaftkit(urls), WithTransactions(port, "transactions"), WithFunctions(port, "functions")]
        gc.freeze()

    async def run(self, side, seconds):
        """Return the number of seats held, and the milliseconds that each call took."""
        return await asyncio.to_thread(self._run, self._sides[side], seconds)

    def _run(self, office, seconds):
        held, latencies, end = [], [], time.perf_counter() + seconds
        while (began := time.perf_counter()) < end or not held:
            if len(latencies) % 4 == 0:
                seat = uuid4().hex
                held.append(office.hold(seat, seat, f"{seat[:3]}@example.org"))
                assert (held[-1].seat, held[-1].status) == (seat, "held")
            else:
                known = random.choice(held)
                assert office.booking(known.id).seat == known.seat
            latencies.append(round(1000 * (time.perf_counter() - began), 2))
        return len(held), latencies


if __name__ == "__main__":
    asyncio.run(answer_requests(Worker(**json.loads(sys.argv[1]))))
