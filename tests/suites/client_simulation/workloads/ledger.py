"""Each entry of the ledger is written by one call. An audit reads how often each of a user's entries was written."""

import asyncio

from raftkit_core.errors import SessionExpired
from raftkit_core.types.keys import KeyRange, Range
from raftkit_core.types.kv import Put
from raftkit_core.types.methods import NamedCall
from suites.client_simulation.machines import LABEL, Workshop
from suites.client_simulation.workloads.keys import SESSION_TIMEOUT, write


async def ledger(user):
    while True:
        await _think_and_append(user, None)


async def ledger_in_sessions(user):
    """Use each session until the cluster refuses it."""
    while True:
        await user.think(0.5)
        ttl = user.random.choice([5, 15, 30])
        opening = await user.call("open_session", user.client.open_session(ttl), ttl=ttl)
        if not opening.ok:
            continue
        session = opening.result
        opening.issued = ("session", session.ref.token)
        while not isinstance((await _think_and_append(user, session, uses=opening)).error, SessionExpired):
            pass
        await session.abandon()


async def lengths(user):
    """Concurrent queries share a frame. A client that never writes stays with a follower."""
    while True:
        await user.think(2)
        calls = [user.call("length", Workshop(user.client).length()) for _ in range(user.random.randint(1, 3))]
        await asyncio.gather(*calls)


def call_with_label(client, session, method, arguments):
    arguments = arguments | {"label": LABEL}
    if session:
        return session.write(NamedCall(method, arguments), timeout=SESSION_TIMEOUT)
    return client.call_command(method, arguments)


async def _think_and_append(user, session, **details):
    await user.think(2)
    if user.random.random() < 0.2:
        await audit(user)
    return await append(user, session, **details)


async def append(user, session=None, **details):
    entry = f"ledger/{user.unique()}"
    if user.world.plan.has_keys:
        return await write(user, "ledger/", Put(entry, b"entry"), session, entry=entry, **details)
    if user.random.random() < 0.3:
        await user.call("length", Workshop(user.client).length())
    if user.random.random() < 0.3:
        call = call_with_label(user.client, session, "append", {"entry": entry})
        return await user.call("append", call, entry=entry, **details)
    workshop = Workshop(session, timeout=SESSION_TIMEOUT) if session else Workshop(user.client)
    return await user.call("append", workshop.append(entry), entry=entry, **details)


async def audit(user, prefix=None):
    prefix = prefix or f"ledger/{user.name}/"

    async def versions():
        found = await user.client.kv_range(Range(KeyRange.of_prefix(prefix)))
        return {record.key: record.version for record in found.records}

    counting = versions() if user.world.plan.has_keys else Workshop(user.client).ledger(prefix)
    return await user.call("audit", counting, prefix=prefix)
