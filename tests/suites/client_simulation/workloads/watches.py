"""Lists a prefix and watches it from there, as a program does that keeps a copy of some keys."""

import asyncio
from contextlib import aclosing

from raftkit_core.errors import Compacted, RaftError
from raftkit_core.types.keys import KeyRange, Range, RangeResult
from suites.client_simulation.history import Watch
from suites.client_simulation.workloads.keys import AREAS


async def watch_everything(user):
    while True:
        await _watch(user, "")


async def watch_an_area(user):
    while True:
        await _watch(user, user.random.choice(AREAS), seconds=user.random.uniform(20, 200))


async def watch_several_areas(user):
    async with asyncio.TaskGroup() as tasks:
        for _ in range(4):
            tasks.create_task(watch_an_area(user))


async def _watch(user, prefix, seconds=None):
    """Follow ``prefix`` for ``seconds``, or until the watch says that it cannot go on."""
    await asyncio.sleep(user.random.uniform(0, 1))
    opening = await user.call("list_and_watch", user.client.list_and_watch(prefix))
    if not opening.ok:
        return
    keys, changes = opening.result
    async with aclosing(changes):
        listing = await user.call("listing", _records_at(user.client, KeyRange.of_prefix(prefix), keys.revision))
        if not listing.ok or listing.cluster != opening.cluster:
            return
        watch = Watch(prefix, listing)
        user.world.history.watches.append(watch)
        while seconds is None or user.now() < listing.returned + seconds:
            try:
                async with asyncio.timeout(user.random.choice([0.5, 30])):
                    change = await anext(changes)
                watch.events.append((user.now(), change))
            except TimeoutError:
                pass
            except RaftError as error:
                watch.errors.append((user.now(), error))
                if isinstance(error, Compacted):
                    break
                await asyncio.sleep(0.2)
        watch.ended = user.now()


async def _records_at(client, keys, revision):
    """Unlike the list of ``list_and_watch``, records have versions."""
    records, more = (), True
    while more:
        page = await client.kv_range(Range(keys.after(records[-1].key) if records else keys, 5000), revision=revision)
        records, more = records + page.records, page.more
    return RangeResult(revision, records)
