"""A program that mirrors the data of the shop: it exports, and follows the feed from there."""

import asyncio
from contextlib import aclosing

from raftkit_core.errors import BadRequest, Compacted, RaftError


async def export(user):
    async def pieces():
        return [each async for each in user.client.export()]

    return await user.call("export", pieces())


async def mirror(user):
    async def compare():
        while True:
            await user.think(10)
            await export(user)

    async with asyncio.TaskGroup() as group:
        group.create_task(compare())
        while True:
            if (start := await export(user)).ok:
                await _follow(user, start)
            await user.think(4)


async def _follow(user, start):
    start.followed_by = []
    async with aclosing(user.client.changes(after=start.result[-1].cursor)) as feed:
        while True:
            try:
                start.followed_by.append(await anext(feed))
            except Compacted, BadRequest:  # the latter until the class has switched to the leader
                return
            except RaftError:
                await user.think(3)
