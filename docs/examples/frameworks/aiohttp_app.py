"""An aiohttp server that is a client of three nodes.

It needs inventory.py and problems.py, as docs/guides/web-frameworks.md describes.
"""

from collections.abc import AsyncGenerator

from aiohttp import web
from aiohttp.typedefs import Handler
from inventory import Inventory, OutOfStock
from problems import body_of

from raftkit_core.errors import RaftError
from raftkit_http import Client, status_of

NODES = ["http://127.0.0.1:7401", "http://127.0.0.1:7402", "http://127.0.0.1:7403"]
INVENTORY = web.AppKey("inventory", Inventory)


async def connect(app: web.Application) -> AsyncGenerator[None]:
    async with Client(NODES, timeout=10, retry_writes=True) as client:
        app[INVENTORY] = Inventory(client)
        yield


@web.middleware
async def refusals(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except (OutOfStock, RaftError) as error:
        return web.json_response(body_of(error), status=status_of(error))


async def take(request: web.Request) -> web.Response:
    left = await request.app[INVENTORY].take(request.match_info["item"], 1)
    return web.json_response(left)


app = web.Application(middlewares=[refusals])
app.cleanup_ctx.append(connect)
app.router.add_post("/take/{item}", take)

if __name__ == "__main__":
    web.run_app(app, host="127.0.0.1", port=8000)
