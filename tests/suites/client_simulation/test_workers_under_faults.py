"""Under faults and restarts of workers, ``work`` loses no job, and acknowledges none whose handler has not finished."""

import asyncio

import pytest
from seeding import seeds

from suites.client_simulation.run import play
from suites.client_simulation.test_named_queues_under_faults import QueuePlan
from suites.client_simulation.workloads import queues

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", seeds(1))
def test_each_job_is_finished_or_still_there(seed):
    finished, left = set(), set()

    async def worker(user):
        jobs, random = queues.Depot(user.client).queues, user.random

        async def handler(job):
            await asyncio.sleep(random.choice([0, 0.5, 4]))
            if (chance := random.random()) < 0.2:
                raise ValueError("bad luck")
            if chance < 0.3 and await jobs.release(job.receipt, delay=1):
                return
            finished.add(job.id)

        while True:
            await user.think(1)
            working = jobs.work(handler, queues.BUSY_QUEUES, concurrency=3, visibility_timeout=2, backoff=0.01, grace=1)
            done, _ = await asyncio.wait([task := asyncio.create_task(working)], timeout=random.uniform(1, 20))
            assert not done, task.exception()
            task.cancel()
            await asyncio.wait([task])

    async def ending(world):
        world.set_busy(False)
        await asyncio.sleep(60)
        jobs = queues.Depot(world.operator.client).queues
        for queue in queues.BUSY_QUEUES:
            left.update((await jobs.peek(queue, 1000))[0], await jobs.delayed_jobs(1000, queue=queue))
            left.update(each.id for each in await jobs.dead_letters(queue=queue))

    plan = QueuePlan(seed)
    plan.workloads, plan.ending = (queues.producer, queues.producer, worker, worker), ending
    put = {each.result for each in play(plan, on_channels=seed % 2 == 1).of("enqueue") if each.ok}
    assert len(finished) > 20
    assert put <= finished | left
