"""Writes ``VERSION/stores.tar.gz``: stores with leases, or with pydantic models, timers and recipes. All have locks, a
session and an autopilot policy.

Each has one half of its data in a snapshot or a durable machine, and the other half in the log behind it. The log also
still holds the first half. ``with_leases.json`` records what the release returned, at once and two hours
later. Run it from ``tests/released`` with the Python of the release::

    python write_stores_with_leases.py /path/to/redis-server
"""

from __future__ import annotations

import asyncio
import json
import shutil
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from decimal import Decimal
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec
from archives import pack
from mail_order import HOUR, Card, Cash, Download, Line, Order, Post, Shop
from write_stores import DAY_MS, HERE, PLACE, opened, with_redis
from write_stores_with_locks import HALVES, acquire, queues, single_append_only_file, verify_and_back_up

from raftkit_core import AutopilotPolicy, Config, Raft, SnapshotPolicy
from raftkit_core.clock import SystemClock
from raftkit_core.errors import LeaseNotFound
from raftkit_core.types.keys import Compare, KeyRange, PutRecord
from raftkit_core.types.kv import Delete, Put
from raftkit_core.types.log_id import index_of
from raftkit_core.types.operations import OpenSession
from raftkit_core.types.session import SessionRef, SessionSerial

ON_SQLITE = ("models", "leases", "leases-durable")
CONFIG = Config(cluster="released", snapshot_policy=SnapshotPolicy.Never(), max_in_snapshot_log_to_keep=1000)


class MovableClock:
    """The real clock, plus the seconds ``ahead``."""

    ahead = 0.0

    async def jump(self, seconds: float, raft: Raft) -> None:
        """Not during a write of the log, which the node would take for a stalled disk."""
        while raft._core.engine.state.io.idle_since() is not None:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        self.ahead += seconds

    def monotonic(self) -> float:
        return SystemClock().monotonic() + self.ahead

    def wall(self) -> float:
        return SystemClock().wall() + self.ahead


@asynccontextmanager
async def running(name: str, place: Path, port: int = 0, **options: Any) -> AsyncIterator[Raft]:
    """The only node of the store ``name``, once it leads and has applied its log."""
    async with opened(name, place, port, **{"config": CONFIG, **options}) as (raft,):
        await raft.wait(60).current_leader("n1")
        await raft.read(lambda _: None)
        yield raft


async def until(look: Callable[[], Awaitable[Any]], condition: Callable[[Any], bool]) -> None:
    async with asyncio.timeout(60):
        while not condition(await look()):  # noqa: ASYNC110 - not everything can be watched
            await asyncio.sleep(0.02)


async def content(name: str, raft: Raft) -> dict[str, Any]:
    """The state, the lock queues and the autopilot policy of the store ``name``, as JSON values."""
    if name == "models":
        state = json.loads(await Shop(raft).everything())
    else:
        leases = await raft.lease_list()
        state = {
            "records": (await raft.kv_range()).records,
            "leases": leases,
            "keys": [(await raft.lease_status(lease, keys=True)).keys for lease in leases],
        }
    policy = (await raft.admin.autopilot_status()).policy
    return json.loads(msgspec.json.encode({"state": state, "queues": await queues(raft), "policy": policy}))


async def two_hours_later(name: str, raft: Raft, clock: MovableClock, receipts: list[str]) -> dict[str, Any]:
    """Use the recorded receipts and lease ids, end all that lasts an hour, and return the state."""
    if name != "models":
        for each in await raft.lease_list():
            await raft.lease_keep_alive(each)
            if each.ttl_ms == 1000 * HOUR:
                await raft.lease_revoke(each)  # a leader takes a jump of its clock for a pause, and expires no lease
        return (await content(name, raft))["state"]
    shop = Shop(raft)
    assert [await shop.jobs.ack(receipt) for receipt in receipts * 2] == [True, True, False, False]
    await clock.jump(2 * HOUR, raft)
    await until(shop.carts.size, lambda size: size == len(HALVES))
    await until(shop.jobs.counts, lambda jobs: jobs.delayed == jobs.taken == 0)
    return json.loads(await shop.everything()) | {"worked": json.loads(await shop.work())}


# --- what is written --------------------------------------------------------------------------------------------------


async def sell(raft: Raft, half: str) -> str:
    """Return the receipt of a job that stays taken."""
    shop = Shop(raft)
    orders = {
        "unset": Order(email="Ann@Example.org"),
        "defaults": Order(email="bob@example.org", lines=[], payment=None, reference=0, note="none"),
        "card": Order(email="c@example.org", payment=Card(cents=1), shipping=Post(by="post", street="Ü 1")),
        "cash": Order(email="d@example.org", payment=Cash(kind="cash", cents=2), reference="7", gift=[1, "x"]),
        "untagged": Order(email="e@example.org", payment=Cash(cents=3), reference=7),
        "lines": Order(
            email="f@example.org",
            lines=[Line(item="nut"), Line(item="bolt", count=3, price=Decimal("1.10"))],
            shipping=Download(by="download", url="https://example.org/a"),
            placed=datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC),
        ),
    }
    for name, order in orders.items():
        await shop.place(f"{name} {half}", order)
        await shop.jobs.put(order, priority=len(name), max_attempts=1 if name == "untagged" else 5)
    await shop.amend("card snapshot", Order(email=f"{half}@example.org", note="none"))
    await shop.add_line("unset snapshot", half, 2)
    with suppress(TypeError):
        await shop.add_line("lines snapshot", "refused", 0)
    fired = await shop.reminders() + 1
    await shop.hurry(f"cash {half}")
    await shop.reminders().until(lambda count: count == fired, timeout=20)

    await shop.jobs.put(orders["cash"], delay=HOUR)
    for _ in range(2):
        await shop.jobs.nack((await shop.jobs.take()).receipt, reason=half)
    await shop.jobs.take(visibility_timeout=HOUR)
    await shop.carts.set(f"hour {half}", Line(item="nut"), ttl=HOUR)
    await shop.carts.set(f"day {half}", Line(item="nut", count=1), ttl=24 * HOUR)
    await shop.carts.set("expired", Line(item="nut"), ttl=0.001)
    await shop.carts.size().until(lambda size: size == 2 * fired, timeout=20)
    return (await shop.jobs.take(visibility_timeout=HOUR)).receipt


async def lease(raft: Raft, half: str) -> None:
    """The second half also uses the leases of the first, whose ids its entries name."""
    hour, day, revoked, _without_keys = [await raft.lease_grant(ttl) for ttl in (HOUR, 24 * HOUR, HOUR, HOUR)]
    first = (await raft.lease_list())[0]
    for key, attached in {"a": hour, "b": hour, "c": day, "d": revoked, "e": first, "f": None, "range/g": day}.items():
        await raft.kv_put(f"{half}/{key}", b"first", lease=attached)
    await raft.kv_put(f"{half}/implicit", b"", ttl=HOUR)
    await raft.kv_put(f"{half}/b", b"detached")
    await raft.kv_if(
        [Compare(f"{half}/a", "lease", "==", hour.id)],
        [PutRecord(f"{half}/a", b"second", None), PutRecord(f"{half}/f", None, day.id)],
        [Delete(f"{half}/a")],
    )
    await raft.kv_delete_range(KeyRange.of_prefix(f"{half}/range/"))
    await raft.lease_revoke(revoked)
    with suppress(LeaseNotFound):
        await raft.kv_put(f"{half}/refused", b"", lease=revoked)
    await raft.kv_put("expired", b"", ttl=0.1)
    await until(lambda: raft.kv_range("expired"), lambda found: not found.records)


async def write_once(name: str, raft: Raft, session: int) -> int:
    """Make the first write of ``session``, or retry it. Return the index at which it took effect."""
    command = Put("once", b"")
    if name == "models":
        command = raft.machine.schema.methods["add_line"].call(("card snapshot", "once", 1), {})
    written = await raft.write(command, session=SessionSerial(SessionRef(raft.cluster_id, session), 1))
    return written.log_id.index


async def snapshot(raft: Raft) -> None:
    applied = index_of(raft.metrics().value.last_applied)
    raft.trigger().snapshot()
    await raft.wait(60).metrics(lambda now: index_of(now.snapshot) >= applied, "a snapshot")


async def write_store(name: str, port: int = 0) -> dict[str, Any]:
    said: dict[str, Any] = {"receipts": [], "sessions": []}
    async with running(name, PLACE, port) as raft:
        for half, voters in zip(HALVES, (3, 5), strict=True):
            await raft.set_autopilot(AutopilotPolicy(voters, (f"{half}-*",), replace_after_ms=90_000))
            await acquire(raft, half)
            said["receipts"].append(await (sell if name == "models" else lease)(raft, half))
            session = (await raft.call(OpenSession(DAY_MS))).session.id
            said["sessions"].append([session, await write_once(name, raft, session)])
            if half == "snapshot":
                await snapshot(raft)
        said["content"], status = await content(name, raft), await raft.status(digest=True)
    return said | {"digest": status.digest, "levels": {name: each.level for name, each in status.levels.items()}}


async def go_on(name: str, said: dict[str, Any]) -> dict[str, Any]:
    """Restart on a copy of the store, which must have the same content, and return what it holds two hours later."""
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(PLACE / name, Path(copy, name))
        async with running(name, Path(copy), clock=(clock := MovableClock())) as raft:
            assert await content(name, raft) == said["content"]
            return await two_hours_later(name, raft, clock, said["receipts"])


def write_all(redis_server: str) -> dict[str, Any]:
    said = {"leases-redis": with_redis(redis_server, "leases-redis", write_store)}
    single_append_only_file(PLACE / "leases-redis" / "server")
    for name in ON_SQLITE:
        said[name] = asyncio.run(write_store(name))
        said[name]["verified"] = verify_and_back_up(name)
        said[name]["later"] = asyncio.run(go_on(name, said[name]))
    said["leases-redis"]["later"] = said["leases"]["later"]  # the same writes at the same indexes
    return said


if __name__ == "__main__":
    socket.gethostname = lambda: "n1.example"
    shutil.rmtree(PLACE, ignore_errors=True)
    PLACE.mkdir(mode=0o700)
    (PLACE / "with_leases.json").write_text(json.dumps(write_all(sys.argv[1]), indent=1))
    pack(PLACE, HERE / version("raftkit-core") / "stores.tar.gz")
    shutil.rmtree(PLACE)
