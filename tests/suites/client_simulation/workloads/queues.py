"""Producers and workers of named queues. A *fragile* job has one attempt; the others never become dead letters."""

import asyncio

from raftkit_core.recipes import NamedQueues
from suites.client_simulation.machines import Workshop

BUSY_QUEUES = ["", "mail", "video"]
RARE_QUEUE = "rare"
LONGEST_SECONDS = 6
"""No delay or visibility timeout is longer."""


class Depot(Workshop, name="workshop/1", run_on="leader"):
    queues: NamedQueues[str]


async def put(user, queue, *, key=None, priority=0, delay=0, is_fragile=False):
    item = f"{key} {user.unique()}"
    options = {"queue": queue, "key": key, "priority": priority, "delay": delay}
    call = Depot(user.client).queues.put(item, **options, max_attempts=1 if is_fragile else 1000)
    await user.call("enqueue", call, item=item, is_fragile=is_fragile, **options)


async def take(user, queues, seconds, timeout=None):
    """Without a ``timeout``, do not wait."""
    jobs = Depot(user.client).queues
    if timeout is None:
        call = jobs.try_take(queues, visibility_timeout=seconds)
    else:
        call = jobs.take(queues, visibility_timeout=seconds, timeout=timeout)
    return await user.call("dequeue", call, queues=queues, seconds=seconds)


async def finish(user, taken):
    await user.call("finish", Depot(user.client).queues.ack(taken.result.receipt), taken=taken)


async def producer(user):
    random = user.random
    while True:
        await user.think(1)
        key = random.choice([None, "k"])
        options = {"priority": random.choice([0, 0, 1]), "delay": random.choice([0, 0, 0, 2])}
        await put(user, random.choice(BUSY_QUEUES), key=key, is_fragile=bool(key) and random.random() < 0.5, **options)


async def worker(user):
    """Acknowledge a job in time or late, fail it, or abandon it."""
    jobs, random = Depot(user.client).queues, user.random
    while True:
        await user.think(1)
        queues = random.sample(BUSY_QUEUES, random.randint(1, 3))
        taken = await take(user, queues, random.choice([1, LONGEST_SECONDS]), random.choice([None, 3]))
        if taken.result is None or random.random() < 0.1:
            continue
        await asyncio.sleep(random.uniform(0, 1.5))
        if random.random() < 0.3:
            await user.call("fail", jobs.nack(taken.result.receipt, delay=random.choice([0, 1])), taken=taken)
        else:
            await finish(user, taken)


async def rare_producer(user):
    while True:
        await user.think(8)
        await put(user, RARE_QUEUE)


async def patient_worker(user):
    """Mostly waits, so it gets its jobs only if it is woken."""
    while True:
        await user.think(0.1)
        if (taken := await take(user, ["unused", RARE_QUEUE], LONGEST_SECONDS, 600)).result:
            await finish(user, taken)


async def reviver(user):
    jobs = Depot(user.client).queues
    while True:
        await user.think(2)
        queue = user.random.choice(BUSY_QUEUES)
        for dead in ((await user.call("dead_letters", jobs.dead_letters(queue=queue))).result or [])[:2]:
            await user.call("revive", jobs.revive(dead.id))
            await user.call("peek", jobs.peek(queue, 1000))


async def list_what_is_left(world):
    """The end of a run: once all users rest and all timers have fired, each job is ready or dead."""
    world.set_busy(False)
    await asyncio.sleep(30 + LONGEST_SECONDS)
    jobs, user = Depot(world.operator.client).queues, world.operator
    for queue in [*BUSY_QUEUES, RARE_QUEUE]:
        reads = jobs.peek(queue, 1000), jobs.dead_letters(queue=queue), jobs.counts(queue)
        call = await user.call("leftovers", asyncio.gather(*reads), queue=queue)
        assert call.ok, call
