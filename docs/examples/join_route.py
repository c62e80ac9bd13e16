"""A node that manages the members itself, through a route of its own.

    python join_route.py ID RAFT_URL PORT ROUTE...

Each node serves /join at PORT, and calls the ROUTEs of all nodes at each start. n1 bootstraps the cluster, once
all of them have said that they have none.
"""

import asyncio
import sys
from contextlib import suppress

import aiohttp
from aiohttp import web

from raftkit_core import AddVoterIds, Node, Raft, RemoveNodes, RemoveVoters, SetNodes, open_raft
from raftkit_core.errors import RaftError


async def admit(raft: Raft, node_id: str, node: Node, store_id: str) -> None:
    await raft.ensure_linearizable()
    members = raft.metrics().value.membership.membership
    known = members.nodes.get(node_id)
    if known is not None and known.store_id != store_id:  # it has lost its data
        await raft.change_membership(RemoveVoters((node_id,)))
        await raft.change_membership(RemoveNodes((node_id,)))
        known = None
    if known is None:
        await raft.add_learner(node_id, node)
    elif known.peer != node.peer:  # it has moved
        await raft.change_membership(SetNodes({node_id: node}))
    if known is None or not members.is_voter(node_id):
        await raft.change_membership(AddVoterIds((node_id,)))


def application(raft: Raft) -> web.Application:
    async def join(request: web.Request) -> web.Response:
        if raft.cluster_id is None:
            return web.Response(status=404, text="this node has no cluster")
        asked = await request.json()
        try:
            await admit(raft, asked["id"], Node(asked["peer"]), asked["store_id"])
        except RaftError as error:  # such as ForwardToLeader; the caller tries again
            return web.Response(status=503, text=error.message)
        return web.Response()

    app = web.Application()
    app.add_routes([web.post("/join", join)])
    return app


async def enter(raft: Raft, url: str, routes: list[str]) -> None:
    me = {"id": raft.id, "peer": url, "store_id": raft.store_id}
    async with aiohttp.ClientSession() as http:
        while True:
            statuses = []
            for route in routes:
                with suppress(aiohttp.ClientError, TimeoutError):
                    async with http.post(route, json=me) as response:
                        statuses.append(response.status)
            if 200 in statuses:
                return
            if raft.id == "n1" and raft.is_pristine and statuses == [404] * len(routes):
                with suppress(RaftError):  # NeedsRejoin: its cluster has called it
                    await raft.initialize([raft.id])
            await asyncio.sleep(0.5)


async def main(node_id: str, url: str, port: str, *routes: str) -> None:
    async with open_raft(node_id, network=url, data_dir=f"data/{node_id}") as raft:
        runner = web.AppRunner(application(raft))
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", int(port)).start()
            await enter(raft, url, list(routes))
            print(node_id, "is a voter", flush=True)
            raise await raft.stopped()
        finally:
            await runner.cleanup()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
