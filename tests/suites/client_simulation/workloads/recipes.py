"""The work queue and the expiring dict. A call with ``owns`` has made its user the only owner for ``seconds``."""

import asyncio

from suites.client_simulation.machines import Workshop


async def claims(user):
    workshop = Workshop(user.client)
    while True:
        await user.think(4)
        seconds = user.random.choice([1, 5, 15])
        claim = await user.call("claim", workshop.claims.add("seat", user.name, seconds), seconds=seconds)
        if claim.result:
            claim.owns = "seat"


async def jobs(user):
    """Put a job and take one. Acknowledge it in time, late or never, and try the receipts of earlier ones."""
    queue, random, takes = Workshop(user.client).jobs, user.random, []
    while True:
        await user.think(4)
        await user.call("put_job", queue.put(user.unique(), max_attempts=2))
        seconds = random.choice([2, 10])
        if random.random() < 0.5:
            take = await user.call("take", queue.take(visibility_timeout=seconds, timeout=3), seconds=seconds)
        else:
            take = await user.call("take", queue.try_take(visibility_timeout=seconds), seconds=seconds)
        if take.result is None:
            continue
        take.owns, take.issued = take.result.item, ("receipt", take.result.receipt)
        takes.append(take)
        await asyncio.sleep(random.uniform(0, 3))
        for each in [random.choice(takes), take, takes[0]] if random.random() < 0.8 else [takes[0]]:
            await user.call("ack", queue.ack(each.result.receipt), uses=each)
