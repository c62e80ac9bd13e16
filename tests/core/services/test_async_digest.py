"""An ``async def digest`` reads the state when it is awaited, so the node applies nothing meanwhile."""

import asyncio

import pytest
from counting import Add, Counter

pytestmark = pytest.mark.slow


class Remote(Counter):
    """Its digest takes a round trip, of another length each time."""

    digests = 0

    async def digest(self):
        Remote.digests += 1
        await asyncio.sleep(0.02 * (1 + Remote.digests % 3))
        return f"{self.value:x}"


@pytest.mark.raftkit_cluster(machine=Remote)
@pytest.mark.thorough
async def test_an_async_digest_is_of_its_index_and_raises_no_alarm(raftkit_cluster):
    sim = raftkit_cluster
    leader = sim.raft(await sim.leader())
    totals = {}

    async def writes():
        while True:
            written = await leader.write(Add(1))
            totals[written.log_id.index] = written.data
            await asyncio.sleep(0.015)

    writing, before = asyncio.ensure_future(writes()), Remote.digests
    await asyncio.sleep(3)
    status = await leader.status(digest=True)
    await sim.eventually(lambda: Remote.digests > before + 6, "two comparisons of the digests", 300)
    await asyncio.sleep(3)
    writing.cancel()
    assert status.digest == f"{totals[status.applied]:x}"
    assert not (await leader.status()).diverged
