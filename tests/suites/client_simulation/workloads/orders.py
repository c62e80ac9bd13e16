"""Orders in the shop whose commands run on the leader. Each call comes from a program of any release."""

import asyncio
from types import SimpleNamespace

from raftkit_core.errors import CommandRejected, SessionExpired
from raftkit_http import Client
from suites.client_simulation.shop import NEWEST_BODY, Release, shop_of
from suites.client_simulation.workloads.keys import SESSION_TIMEOUT
from suites.client_simulation.workloads.ledger import call_with_label


def shop(user, connection, **options):
    return shop_of(Release("leader", 0, user.random.randint(1, NEWEST_BODY)))(connection, **options)


async def place(user, session=None, padding=0, client=None, **details):
    details |= {"has_own_client": True} if client else {}
    client, entry = client or user.client, f"ledger/{user.unique()}"
    arguments = {"entry": entry} | ({"padding": padding} if padding else {})

    async def placing():
        try:
            if user.random.random() < 0.4:
                return SimpleNamespace(**await call_with_label(client, session, "place_with_label", arguments))
            if session:
                return await shop(user, session, timeout=SESSION_TIMEOUT).place(**arguments)
            return await shop(user, client).place(**arguments)
        except (ValueError, CommandRejected) as error:
            if "sold out" not in str(error):
                raise

    call = await user.call("place", placing(), entry=entry, **details)
    if call.ok and call.result is None:  # the method has refused it
        call.what, call.refused = "sold_out", vars(call).pop("entry")
    return call


async def orders(user):
    while True:
        await user.think(3)
        await asyncio.gather(*[place(user) for _ in range(user.random.randint(1, 2))])


async def orders_in_sessions(user):
    while True:
        await user.think(0.5)
        opening = await user.call("open_session", user.client.open_session(15), ttl=15)
        if opening.ok:
            while not isinstance((await place(user, opening.result, uses=opening)).error, SessionExpired):
                await user.think(1.5)
            await opening.result.abandon()


async def read_books(user, client, last, **details):
    return await user.call("books", shop(user, client, consistency="stale").books(last), **details)


async def books_of_each_node(user):
    """Read what single nodes have applied, also those that are cut off."""

    async def follow(host):
        async with Client([host.url], timeout=1, discover=False) as client:
            while True:
                await user.think(4)
                await read_books(user, client, 3)

    await asyncio.gather(*map(follow, user.world.cluster.members))
