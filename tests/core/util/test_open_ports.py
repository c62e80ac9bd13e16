"""Only an address whose port takes a connection counts as open."""

import socket

from raftkit_core.testing.ports import free_ports
from raftkit_core.util.open_ports import with_open_port


async def test_every_scheme_counts_and_an_address_without_a_port_does_not():
    with socket.create_server(("127.0.0.1", 0)) as server:
        listening = [f"{scheme}://127.0.0.1:{server.getsockname()[1]}" for scheme in ("https", "wire")]
        others = [f"https://127.0.0.1:{free_ports(1)[0]}", "memory:a/n1", "wire://127.0.0.1", "wire://127.0.0.1:x", ""]
        assert await with_open_port([*others, *listening]) == listening
