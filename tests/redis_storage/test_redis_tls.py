"""``rediss://`` over real TLS: a proxy with a certificate stands before the server."""

import asyncio
import ssl
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest
import trustme

from raftkit_core.errors import StorageError
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.vote import LeaderId, Vote


@asynccontextmanager
async def tls_proxy(port: int, ca: trustme.CA, name: str) -> Any:
    """Run a TLS proxy that forwards to ``port`` without TLS, and yield the proxy's own port. ``name`` is the host name
    in the proxy's certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert(name).configure_cert(context)
    handled: set[asyncio.Task[Any] | None] = set()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                writer.write(data)
        finally:
            writer.close()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handled.add(asyncio.current_task())
        to_reader, to_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, to_writer), copy(to_reader, writer), return_exceptions=True)

    (own,) = free_ports(1)
    server = await asyncio.start_server(handle, "127.0.0.1", own, ssl=context)
    try:
        yield own
    finally:
        server.close()
        await asyncio.gather(*(task for task in handled if task is not None))


@pytest.mark.slow
async def test_the_name_in_the_certificate_must_be_the_host_of_the_url(
    redis_server: Any, store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = trustme.CA()
    ca.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    plain = store.url(f"ca={tmp_path / 'ca.pem'}").replace("redis://127.0.0.1", "rediss://localhost")
    async with tls_proxy(redis_server.port, ca, "localhost") as port:
        monkeypatch.setattr(store, "url", lambda *_: plain.replace(f":{store.port}/", f":{port}/"))
        async with store.opened() as log:
            await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
    async with tls_proxy(redis_server.port, ca, "redis.example") as port:
        with pytest.raises(StorageError, match="not valid for 'localhost'"):
            async with store.opened():
                pass


async def test_a_ca_file_that_cannot_be_used_is_named(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = tmp_path / "ca.pem"
    url = store.url(f"ca={ca}").replace("redis://", "rediss://")
    monkeypatch.setattr(store, "url", lambda *_: url)
    for content, cause in ((None, "No such file"), ("", "no PEM certificate")):
        if content is not None:
            ca.write_text(content)
        with pytest.raises(StorageError, match=f"{ca} cannot be used: .*{cause}"):
            async with store.opened():
                pass


@pytest.mark.slow
@pytest.mark.parametrize("has_own_ca", [True, False])
async def test_the_cas_of_the_system_are_trusted_only_without_ca(
    redis_server, store, tmp_path, monkeypatch, has_own_ca
):
    own, public = trustme.CA(), trustme.CA()
    own.cert_pem.write_to_path(str(tmp_path / "own.pem"))
    public.cert_pem.write_to_path(str(tmp_path / "public.pem"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "public.pem"))
    url = store.url(*[f"ca={tmp_path / 'own.pem'}"] * has_own_ca).replace("redis://127.0.0.1", "rediss://localhost")
    async with tls_proxy(redis_server.port, public, "localhost") as port:
        monkeypatch.setattr(store, "url", lambda *_: url.replace(f":{store.port}/", f":{port}/"))
        with pytest.raises(StorageError, match="certificate") if has_own_ca else nullcontext():
            async with store.opened() as log:
                await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))


@pytest.mark.slow
async def test_a_connection_that_has_not_got_our_context_is_refused(redis_server, store, tmp_path, monkeypatch):
    """As if redis-py had renamed the method that passes the context."""
    own, public = trustme.CA(), trustme.CA()
    own.cert_pem.write_to_path(str(tmp_path / "own.pem"))
    public.cert_pem.write_to_path(str(tmp_path / "public.pem"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "public.pem"))
    monkeypatch.delattr("raftkit_redis.link._TlsConnection._connection_arguments")
    url = store.url(f"ca={tmp_path / 'own.pem'}").replace("redis://127.0.0.1", "rediss://localhost")
    async with tls_proxy(redis_server.port, public, "localhost") as port:
        monkeypatch.setattr(store, "url", lambda *_: url.replace(f":{store.port}/", f":{port}/"))
        with pytest.raises(StorageError, match="does not use raftkit's TLS settings"):
            async with store.opened():
                pytest.fail("the connection was used")


@pytest.mark.slow
async def test_an_intermediate_ca_is_enough(redis_server, store, tmp_path, monkeypatch):
    ca = trustme.CA().create_child_ca()
    ca.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    url = store.url(f"ca={tmp_path / 'ca.pem'}").replace("redis://127.0.0.1", "rediss://localhost")
    async with tls_proxy(redis_server.port, ca, "localhost") as port:
        monkeypatch.setattr(store, "url", lambda *_: url.replace(f":{store.port}/", f":{port}/"))
        async with store.opened() as log:
            await log.write(LogBatch(vote=Vote(LeaderId(1, "n1"))))
