"""Guards that rest on names which a dependency does not document. Each test fails if its name stops working."""

import asyncio
import ssl
from collections.abc import Mapping

import pytest
import trustme
from aiohttp import web
from served_gateway import gateway

from raftkit_core.admin.tokens import new_token
from raftkit_core.types.security import Security
from raftkit_http.protocol.frames import bytes_unsent
from raftkit_http.server.access import Access


async def test_invalid_http_is_neither_echoed_nor_logged(caplog):
    """aiohttp's ``RequestHandler.handle_error``."""
    async with gateway() as node:
        caplog.clear()
        reader, writer = await asyncio.open_connection("127.0.0.1", int(node.url.rpartition(":")[2]))
        writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nsecret words\r\n\r\n")
        response = await reader.read()
        writer.close()
        assert response.endswith(b"\r\n\r\nthis is not a valid HTTP request\n")
        assert "secret" not in caplog.text


@pytest.mark.real_io
@pytest.mark.slow
async def test_unsent_bytes_include_those_below_tls(request):
    """asyncio's ``_ssl_protocol._transport``."""
    if request.config.getoption("--loop") == "uvloop":
        pytest.skip("not applicable: uvloop's transports have no such layer")
    ca, accepted, size = trustme.CA(), asyncio.Queue(), 32 * 1024 * 1024
    serving, calling = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    ca.issue_cert("127.0.0.1").configure_cert(serving)
    ca.configure_trust(calling)
    async with await asyncio.start_server(lambda _, to: accepted.put_nowait(to), "127.0.0.1", 0, ssl=serving) as server:
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=calling)
        other_end = await accepted.get()
        writer.write(bytes(size))
        unsent = bytes_unsent(writer.transport)
        for each in writer, other_end:
            each.transport.abort()
        await asyncio.sleep(0)
    assert size / 2 < unsent < 1.1 * size


class JoinedHeaders(Mapping):
    """The headers of a request in aiohttp 4. Its ``getall`` takes no default, and splits each value at commas."""

    def __init__(self, fields):
        self._fields = fields

    def __getitem__(self, name):
        return ", ".join(self._fields.getall(name))

    def __iter__(self):
        return iter(dict.fromkeys(self._fields))

    def __len__(self):
        return len(set(self._fields))


@pytest.mark.parametrize("is_aiohttp_4", [False, True])
async def test_a_repeated_header_is_told_from_a_single_one(is_aiohttp_4, tmp_path, monkeypatch):
    if is_aiohttp_4:
        monkeypatch.setattr(web.BaseRequest, "headers", property(lambda request: JoinedHeaders(request._headers)))
    token = ("Authorization", f"Bearer {new_token(tmp_path / 'tokens', 'app', 'write')}")
    absent = ("If-None-Match", "*")

    async def put(*headers):
        reader, writer = await asyncio.open_connection("127.0.0.1", int(node.url.rpartition(":")[2]))
        lines = ["PUT /v1/kv/a HTTP/1.1", "Host: localhost", "Content-Length: 1", *map(": ".join, headers), "", "1"]
        writer.write("\r\n".join(lines).encode())
        status = int((await reader.readline()).split()[1])
        writer.close()
        return status

    async with gateway(access=Access(Security(tokens=tmp_path / "tokens"))) as node:
        assert await put(token, (token[0].upper(), token[1])) == 401
        assert await put(token, absent, absent) == 400
        assert [await put(token, absent), await put(token, absent)] == [200, 412]
