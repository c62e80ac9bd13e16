"""Keys with leases. Each lease has one key, and is recorded as a call ``lease`` that lasts while it is renewed."""

import asyncio

from raftkit_core.errors import LeaseNotFound
from raftkit_core.types.keys import DeleteResult, Grant, Lease, PutRecord, Range, Revoke
from suites.client_simulation.workloads.keys import read, write

RENEWAL_SECONDS = 0.5


async def renew_leases(user):
    """Send a keep-alive twice a second, without waiting for the one before. Revoke the lease in the end."""
    while True:
        if (lease := await _grant(user, ttl=3)) is None:
            continue
        until = user.now() + user.random.uniform(10, 40)
        async with asyncio.TaskGroup() as renewing:
            while user.now() < until and user.world.is_busy.is_set() and not _is_gone(lease):
                renewing.create_task(_renew(user, lease))
                await asyncio.sleep(RENEWAL_SECONDS)
            user.end(lease)
        lease.revoked = user.now()
        await user.call("revoke", user.client.execute(Revoke(lease.id), DeleteResult), uses=lease.grant)


async def abandon_leases(user):
    """Renew a lease a few times, and then read its key until it is gone. Also try the ids of earlier leases."""
    grants = []
    while True:
        if (lease := await _grant(user, ttl=user.random.choice([2, 3, 5]))) is None:
            continue
        lease.returned = lease.called  # it is never renewed steadily, even if the run ends before it expires
        for grant in grants[-2:]:
            await user.call("keep_alive", user.client.lease_keep_alive(grant.result.id), uses=grant)
        for _ in range(user.random.randrange(3)):
            await asyncio.sleep(user.random.uniform(0, lease.ttl))
            await _renew(user, lease)
        await asyncio.sleep(user.random.uniform(0, lease.ttl))
        lease.statuses.append(await user.call("lease_status", user.client.lease_status(lease.id), uses=lease.grant))
        await _see_it_expire(user, lease)
        grants.append(lease.grant)


async def abandon_long_leases(user):
    """Keep several leases of some minutes. Renew each a few times, or never, and then read its key until it is gone."""

    async def live():
        if (lease := await _grant(user, ttl=user.random.choice([61, 90, 200, 450]))) is None:
            return
        lease.returned = lease.called
        for _ in range(user.random.choice([0, 0, 1, 3])):
            await asyncio.sleep(user.random.uniform(0, user.random.choice([29, lease.ttl])))
            await _renew(user, lease)
        await asyncio.sleep(user.random.uniform(0, lease.ttl / 2))
        lease.statuses.append(await user.call("lease_status", user.client.lease_status(lease.id), uses=lease.grant))
        await _see_it_expire(user, lease, 20)

    async with asyncio.TaskGroup() as leases:
        while True:
            leases.create_task(live())
            await user.think(120)


async def put_with_ttl(user):
    while True:
        await user.think(6)
        key, ttl = f"lease/{user.unique()}", user.random.choice([0.1, 1, 4])
        put = await write(user, "lease/", PutRecord(key, b"brief", ttl_ms=round(1000 * ttl)))
        if put.ok:
            put.issued = ("lease", put.result.lease)
            await _see_it_expire(user, _record(user, put.result.lease, key, ttl, put, put))


async def _grant(user, ttl):
    await user.think(1)
    grant = await user.call("grant", user.client.execute(Grant(1000 * ttl), Lease))
    if not grant.ok:
        return None
    grant.issued = ("lease", grant.result.id)
    key = f"lease/{user.unique()}"
    put = await write(user, "lease/", PutRecord(key, b"held", grant.result.id), uses=grant)
    return _record(user, grant.result.id, key, ttl, grant, put) if put.ok else None


def _record(user, lease_id, key, ttl, grant, put):
    later = {"renewals": [], "statuses": [], "reads": [], "revoked": None}
    return user.begin("lease", id=lease_id, key=key, ttl=ttl, grant=grant, put=put, **later)


async def _renew(user, lease):
    lease.renewals.append(await user.call("keep_alive", user.client.lease_keep_alive(lease.id), uses=lease.grant))


def _is_gone(lease):
    return any(isinstance(renewal.error, LeaseNotFound) for renewal in lease.renewals)


async def _see_it_expire(user, lease, longest_pause=3):
    lease.returned = lease.called  # it was never renewed steadily
    while not (lease.reads and lease.reads[-1].ok and not lease.reads[-1].result.records):
        await asyncio.sleep(user.random.uniform(0, longest_pause))
        lease.reads.append(await read(user, "lease/", Range(lease.key)))
