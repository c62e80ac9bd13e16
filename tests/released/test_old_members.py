"""Members that raftkit itself no longer uses do what they did for the programs of earlier releases."""

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from raftkit_core import Node, open_raft
from raftkit_http.api import ClientApi


def node():
    founders = {"n1": Node("memory:old-members/n1")}
    return open_raft(
        "n1", storage="memory:", state_machine="kv", network="memory:old-members", initial_cluster=founders
    )


async def test_a_websocket_of_a_plugin_is_counted_and_closed():
    socket = web.WebSocketResponse()

    async def close():
        api.sockets.discard(socket)
        api.socket_closers.discard(close)

    async with node() as raft:
        api = ClientApi(raft)
        api.sockets.add(socket)
        api.socket_closers.add(close)
        assert len(api.sockets) == 1
        await api.close()
        assert not api.sockets


async def test_groups_share_the_lock_for_lists():
    async with node() as raft:
        first, second = ClientApi(raft), ClientApi(raft)
        second.share_room(first)
        async with first.listing:
            assert second.listing.locked()


async def test_an_application_serves_the_routes_of_an_api():
    from raftkit_http.api.routes import route_defs

    async with node() as raft:
        application = web.Application()
        application.add_routes(route_defs(api := ClientApi(raft)))
        async with Server(application) as server, aiohttp.request("GET", server.make_url("/v1")) as response:
            assert (await response.json())["data"]["node"] == "n1"
        await api.close()
