"""Writes that begin at the same moment. A follower forwards them in batches."""

import asyncio

from suites.client_simulation.workloads.ledger import append, audit
from suites.client_simulation.workloads.orders import place


async def bursts(user):
    """Its only endpoint is the balancer, so it mostly talks to a follower."""
    has_shop = user.world.plan.has_segments
    while True:
        await user.think(6)
        await asyncio.gather(*[place(user) if has_shop else append(user) for _ in range(user.random.randint(2, 8))])
        if not has_shop and user.random.random() < 0.3:
            await audit(user)
