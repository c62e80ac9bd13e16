"""How requests and frames reach a node. A new framing of client connections needs only a function in ``FRAMINGS``."""

import asyncio
import io
from contextlib import asynccontextmanager, suppress

import aiohttp
import msgspec
from direct_connections import direct_connection
from yarl import URL

pack = msgspec.msgpack.encode
TIMEOUT_MS = 100_000
UPLOAD_PIECE, UPLOAD_PIECES = bytes(256 * 1024), 40


def session():
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), max_line_size=2**16)


async def begin(http, url, method, path, body=None, media="application/json"):
    """Send a request, and return the response before its body is read. A body that is not bytes is sent as JSON."""
    data = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
    target = URL(f"{url}{path}{'&' if '?' in path else '?'}timeout_ms={TIMEOUT_MS}", encoded=True)
    return await http.request(method, target, data=data and io.BytesIO(data), headers={"Content-Type": media})


async def post(url, path, body):
    """Return the data of a request that must succeed."""
    async with session() as http, await begin(http, url, "POST", path, body) as response:
        assert response.status == 200, await response.text()
        return (await response.json())["data"]


async def upload(url, line, chunked):
    """Send the whole body, and only then read the status. Returns "closed" if the node does not wait for that."""
    reader, writer = await asyncio.open_connection("127.0.0.1", URL(url).port)
    size = "Transfer-Encoding: chunked" if chunked else f"Content-Length: {UPLOAD_PIECES * len(UPLOAD_PIECE)}"
    piece = b"%x\r\n%b\r\n" % (len(UPLOAD_PIECE), UPLOAD_PIECE) if chunked else UPLOAD_PIECE
    try:
        with suppress(ConnectionError):
            writer.write(f"{line} HTTP/1.1\r\nHost: localhost\r\n{size}\r\n\r\n".encode())
            for _ in range(UPLOAD_PIECES):
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(0)
            writer.write(b"0\r\n\r\n" * chunked)
            return int((await reader.readline()).split()[1])
        return "closed"
    finally:
        writer.transport.abort()


class WebSocketFraming:
    def __init__(self, socket):
        self.send = socket.send_bytes
        self._socket = socket

    async def receive(self):
        """The next response; None if the node has closed the connection."""
        message = await self._socket.receive()
        return message.data if message.type is aiohttp.WSMsgType.BINARY else None


@asynccontextmanager
async def websocket(url, headers=None, version=2):
    async with (
        session() as http,
        http.ws_connect(f"{url}/v1/ws?version={version}", headers=headers, max_msg_size=0) as socket,
    ):
        yield WebSocketFraming(socket)


FRAMINGS = [websocket, direct_connection]


async def exchange(framing, url, op, bodies):
    """Send a frame for each body without waiting, and return the outcomes: "ok", the code of the frame's error or of
    its first failed write, or "closed"."""

    async def send():
        with suppress(ConnectionError):  # the node has closed the connection, which the receiver reports
            for number, body in enumerate(bodies):
                await connection.send(pack([number, op, body, TIMEOUT_MS]))

    async with framing(url) as connection, asyncio.TaskGroup() as tasks:
        tasks.create_task(send())
        return {_outcome(op, await connection.receive()) for _ in bodies}


def _outcome(op, response):
    if response is None:
        return "closed"
    _, is_ok, data = msgspec.msgpack.decode(response)
    if is_ok and op == "writes":
        return next((error["code"] for is_ok, error in data if not is_ok), "ok")
    return "ok" if is_ok else data["code"]
