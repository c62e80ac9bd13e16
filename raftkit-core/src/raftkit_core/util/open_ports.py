"""A member that cannot be asked counts as running while its port is open."""

import asyncio
from collections.abc import Sequence
from itertools import compress
from urllib.parse import urlsplit

CONNECT_SECONDS = 3
_DEFAULT_PORTS = {"http": 80, "https": 443}


async def with_open_port(addresses: Sequence[str]) -> list[str]:
    """Return the ``addresses`` that accept a TCP connection. A plugin's address without a port is left out."""
    return list(compress(addresses, await asyncio.gather(*map(_is_open, addresses))))


async def _is_open(address: str) -> bool:
    try:
        url = urlsplit(address)
        port = url.port or _DEFAULT_PORTS.get(url.scheme)
        if url.hostname is None or port is None:
            return False
        async with asyncio.timeout(CONNECT_SECONDS):
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, url.hostname, port)
    except OSError, ValueError:
        return False
    transport.close()
    return True
