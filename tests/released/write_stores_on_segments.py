"""Writes ``VERSION/stores.tar.gz``: the folders of a stopped and of a killed node on the segment log, with keys and
with a class whose commands run on the leader. All have locks and sessions.

Half of the data is in a snapshot, and all of it is in the log. ``NAME.json`` records what the release returned,
at once and an hour and a half later. Since 0.1.16, it also has the class's last export and the end of its feed.
Since 0.1.20, the keys include counters.

``record_release.py`` runs it with the Python of the release.
"""

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
from contextlib import suppress
from importlib.metadata import version

import msgspec
import write_stores_with_leases as with_leases
from archives import extract, pack
from every_type import CALLS, HOUR, ID, Account, OnLeader, Refused, account
from recorded_rows import read_export, read_feed
from write_stores import DAY_MS, HERE, PLACE, raftkit, store_options
from write_stores_with_leases import MovableClock, running
from write_stores_with_locks import HALVES, acquire, queues

from raftkit_core.types.kv import Put
from raftkit_core.types.operations import OpenSession
from raftkit_core.types.session import SessionRef, SessionSerial

NAMES = ("keys-stopped", "keys-killed", "leader-stopped", "leader-killed")


def unpack(release, name, place):
    """Unpack the store ``name`` of ``release`` with its backup, and return what the release has recorded of it."""
    with tarfile.open(HERE / release / "stores.tar.gz") as archive:
        extract(archive, place, prefix=name)
    return json.loads((place / f"{name}.json").read_text())


def options(name, data_dir):
    return [*store_options(name, data_dir), "--storage", "segments:log"]


async def content(name, raft):
    if name.startswith("keys"):
        return await with_leases.content(name, raft)
    return json.loads(msgspec.json.encode({"state": await OnLeader(raft).everything(), "queues": await queues(raft)}))


async def write_once(name, raft, session):
    """Make the first write of ``session``, or retry it. Return the index at which it took effect."""
    command = Put("once", b"") if name.startswith("keys") else raft.machine.schema.methods["assign"].call(("once",), {})
    written = await raft.write(command, session=SessionSerial(SessionRef(raft.cluster_id, session), 1))
    return written.log_id.index


async def later(name, raft, clock):
    """End all that lasts an hour, and return the state."""
    if name.startswith("keys"):
        return await with_leases.two_hours_later(name, raft, clock, [])
    await clock.jump(1.5 * HOUR, raft)
    await OnLeader(raft).cache.size().until(lambda size: size == 0, timeout=60)
    await with_leases.until(lambda: raft.read(lambda of: of.next_due_ms() > of.time_ms), bool)
    return await OnLeader(raft).everything()


async def call_class(raft, half):
    calls = list(CALLS.values())
    middle = list(CALLS).index("repeat")
    for make in calls[:middle] if half == "snapshot" else [CALLS["change"], *calls[middle:]]:
        with suppress(Refused):
            await make(OnLeader(raft))


async def write_keys(raft, half):
    await with_leases.lease(raft, half)
    await raft.kv_increment("counter", -3)
    for key in ("counter/expiring", f"counter/{half}"):
        await raft.kv_increment(key, ttl=HOUR)


async def fill_a_segment(name, raft):
    for size in (60_000, 60_000, 1):
        if name.startswith("keys"):
            await raft.kv_put("padding", b"x" * size)
        else:
            await OnLeader(raft).open(ID, Account(owner="x" * size) if size > 1 else account())


async def write_store(name):
    sessions = []
    async with running(name, PLACE) as raft:
        for half in HALVES:
            await acquire(raft, half)
            await (write_keys if name.startswith("keys") else call_class)(raft, half)
            session = (await raft.call(OpenSession(DAY_MS))).session.id
            sessions.append([session, await write_once(name, raft, session)])
            if half == "snapshot":
                await with_leases.snapshot(raft)
                await fill_a_segment(name, raft)
                if name.startswith("leader"):
                    halfway = (await read_export(raft))["cursor"]
        said = {"sessions": sessions, "content": await content(name, raft)}
        said["digest"] = (await raft.status(digest=True)).digest
        if name.startswith("leader"):
            said["halfway_cursor"] = halfway
            said["feed"] = await read_feed(raft, halfway)
            said["export"] = await read_export(raft)
        (PLACE / f"{name}.json").write_text(json.dumps(said))
        if name.endswith("killed"):
            os.kill(os.getpid(), signal.SIGKILL)


async def go_on(name, place, said):
    async with running(name, place, clock=(clock := MovableClock())) as raft:
        assert await content(name, raft) == said["content"]
        return await later(name, raft, clock)


def record(name):
    """Write the store in another process. Then work on a copy, so that the folder stays as that process has left it."""
    code = subprocess.run([sys.executable, __file__, name]).returncode
    assert code == (-signal.SIGKILL if name.endswith("killed") else 0)
    said = json.loads((PLACE / f"{name}.json").read_text())
    copy = shutil.copytree(PLACE / name, PLACE / "copy" / name)
    said["verified"] = raftkit("storage", "verify", *options(name, f"{copy}/n1"))
    if name.endswith("killed"):
        raftkit("storage", "backup", f"{name}.backup", *options(name, f"{copy}/n1"))
    said["later"] = asyncio.run(go_on(name, copy.parent, said))
    shutil.rmtree(copy.parent)
    (PLACE / f"{name}.json").write_text(json.dumps(said, indent=1))


if __name__ == "__main__":
    socket.gethostname = lambda: "n1.example"
    if sys.argv[1:]:
        asyncio.run(write_store(sys.argv[1]))
    else:
        shutil.rmtree(PLACE, ignore_errors=True)
        PLACE.mkdir(mode=0o700)
        for each in NAMES:
            record(each)
        pack(PLACE, HERE / version("raftkit-core") / "stores.tar.gz")
        shutil.rmtree(PLACE)
