"""A caller that is refused for its certificate is explained in the log, but cannot fill it."""

import asyncio
import ssl
from contextlib import suppress

from raftkit_http.protocol.settings import Address
from raftkit_http.protocol.tls import TlsContexts
from raftkit_http.server import listener
from raftkit_http.server.app import HttpServer


async def test_a_foreign_certificate_is_logged_once_a_minute_and_probes_never(authority, other_authority, caplog):
    async def call(tls=None, data=b""):
        with suppress(OSError):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=tls)
            writer.write(data)
            with suppress(TimeoutError, OSError):
                await asyncio.wait_for(reader.read(), 0.1)
            writer.close()
        await asyncio.sleep(0.1)

    def warnings():
        return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]

    own, foreign = authority.node("n1"), other_authority.node("pg1")
    without, former = (ssl.create_default_context(cafile=own.ca) for _ in range(2))
    former.load_cert_chain(foreign.cert, foreign.key)
    server = HttpServer(Address("127.0.0.1", 0, "https"), TlsContexts(own).server(ssl.CERT_OPTIONAL))
    await server.start()
    try:
        caplog.clear()
        await call()
        await call(data=b"GET / HTTP/1.1\r\n\r\n")
        await call(without)
        assert warnings() == []
        for _ in range(20):
            await call(former)
        assert len(warnings()) == 1
        assert "127.0.0.1 was refused for its certificate (unable to get local issuer" in warnings()[0]
        server.listener._warns_at -= listener.REFUSAL_WARNING_SECONDS
        await call(former)
        assert len(warnings()) == 2
    finally:
        await server.close()
