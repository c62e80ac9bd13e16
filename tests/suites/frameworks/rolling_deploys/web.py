"""The web server of every release. It is a node, and it also ships the orders."""

import asyncio
import os
from contextlib import asynccontextmanager, suppress

from fastapi import FastAPI
from fastapi.responses import JSONResponse
from shop import Shop

from raftkit_core import Node, open_raft
from raftkit_core.errors import RaftError
from raftkit_http import status_of

NAME = os.environ["NODE"]
NODES = {f"n{number}": Node(url) for number, url in enumerate(os.environ["PEERS"].split(), 1)}


async def ship(shop):
    while True:
        with suppress(RaftError):
            job = await shop.parcels.take(visibility_timeout=3)
            await shop.ship(job.receipt, job.item)


@asynccontextmanager
async def lifespan(app):
    options = {"storage": "sqlite:raft.db", "network": NODES[NAME].peer, "initial_cluster": NODES}
    async with open_raft(NAME, state_machine=Shop, **options) as raft, raft.open_session(60, timeout=60) as session:
        app.state.shop, app.state.once = Shop(raft, timeout=30), Shop(session, timeout=30)
        shipping = asyncio.create_task(ship(Shop(raft)))
        yield
        shipping.cancel()
        with suppress(asyncio.CancelledError):
            await shipping


app = FastAPI(lifespan=lifespan)


@app.exception_handler(RaftError)
async def refuse(request, error):
    return JSONResponse({"detail": str(error)}, status_of(error))


@app.post("/orders/{item}")
async def place(item: str):
    return await app.state.once.place(item)


@app.get("/pending")
async def pending():
    return await app.state.shop.pending()


@app.get("/books")
async def books():
    return await app.state.shop.books()
