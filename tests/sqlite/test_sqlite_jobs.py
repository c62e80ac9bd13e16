"""``Database`` runs jobs in aiosqlite's thread, in the order of the calls."""

import asyncio
import sqlite3
import threading

import pytest

from raftkit_sqlite.database import Database, JobConnection


async def test_jobs_run_in_order_and_each_future_gets_the_outcome_of_its_own() -> None:
    database = await Database.open(lambda: sqlite3.connect(":memory:", factory=JobConnection), lambda: None)
    released, ran = threading.Event(), []
    try:
        waiting = database.run(lambda _: released.wait(60))
        cancelled = database.run(lambda _: ran.append("cancelled"))
        failing = database.run(lambda connection: connection.execute("no SQL"))
        last = database.run(lambda _: [*ran, "last"])
        await asyncio.sleep(0)  # the tasks queue their jobs
        cancelled.cancel()
        released.set()
        assert await last == ["cancelled", "last"]
        assert await waiting is True
        with pytest.raises(sqlite3.OperationalError):
            await failing
    finally:
        released.set()
        await database.close()
    with pytest.raises(ValueError, match="connection"):
        await database.run(lambda _: None)
