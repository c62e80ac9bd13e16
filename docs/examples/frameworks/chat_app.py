"""A chat whose browsers may be connected to different web processes: ``python chat_app.py PORT``.

It needs chat.py, as docs/guides/topics.md describes.
"""

import json
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

from aiohttp import web
from chat import Chat

from raftkit_core.recipes import FellBehind, Topics
from raftkit_http import Client

NODES = ["http://127.0.0.1:7401", "http://127.0.0.1:7402", "http://127.0.0.1:7403"]
ROOMS = web.AppKey("rooms", Topics[str])
ROOM_PATH = "/rooms/{room:[a-z]{1,40}}"
PAGE = """<!doctype html>
<pre id="log"></pre><input id="line" aria-label="Message" autofocus>
<script>
const room = new EventSource("/rooms/lobby");
room.onmessage = (event) => log.append(JSON.parse(event.data) + "\\n");
room.addEventListener("gap", () => log.append("(some messages may be missing)\\n"));
line.onchange = async () => {
  if ((await fetch("/rooms/lobby", {method: "POST", body: line.value})).ok) line.value = "";
};
</script>"""


async def connect(app: web.Application) -> AsyncGenerator[None]:
    async with Client(NODES, timeout=10, retry_writes=True) as client:
        app[ROOMS] = Chat(client).rooms
        yield


async def page(request: web.Request) -> web.Response:
    return web.Response(text=PAGE, content_type="text/html")


async def say(request: web.Request) -> web.Response:
    await request.app[ROOMS].publish(request.match_info["room"], await request.text())
    return web.Response(status=204)


async def listen(request: web.Request) -> web.StreamResponse:
    rooms, room = request.app[ROOMS], request.match_info["room"]
    try:  # a browser sends this header when it reconnects
        cursor = int(request.headers["Last-Event-ID"][:18])
    except KeyError, ValueError:
        cursor = await rooms.cursor(room)
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
    await response.prepare(request)
    with suppress(ConnectionError):
        await response.write(f"id: {cursor}\n\n".encode())
        try:
            async with aclosing(rooms.subscribe(room, cursor)) as messages:
                async for message in messages:
                    await response.write(f"id: {message.cursor}\ndata: {json.dumps(message.item)}\n\n".encode())
        except FellBehind:  # the browser reconnects with the new cursor
            await response.write(f"id: {await rooms.cursor(room)}\nevent: gap\ndata:\n\n".encode())
    return response


app = web.Application()
app.cleanup_ctx.append(connect)
app.add_routes([web.get("/", page), web.post(ROOM_PATH, say), web.get(ROOM_PATH, listen)])

if __name__ == "__main__":
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), handler_cancellation=True, shutdown_timeout=1)
