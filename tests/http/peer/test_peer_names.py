"""Peers keep their last known addresses while the name server fails, and follow a changed one."""

import asyncio
import socket

import pytest

from raftkit_http.peer.resolver import LastKnownAddresses

pytestmark = pytest.mark.virtual_time


class NameServer:
    def __init__(self):
        self.address = "first"
        self.seconds = 0.01
        self.lookups = 0

    async def resolve(self, host, port, family):
        self.lookups += 1
        await asyncio.sleep(self.seconds)
        if self.address is None:
            raise socket.gaierror(socket.EAI_AGAIN, "no answer")
        return [self.address]


async def knowing_n2():
    server = NameServer()
    names = LastKnownAddresses(server)
    names.learn("n2", 7401)
    await asyncio.sleep(2)
    return server, names


@pytest.mark.parametrize("seconds", [0, 1000], ids=["failing", "silent"])
async def test_the_last_address_is_given_at_once(seconds):
    server, names = await knowing_n2()
    server.address = None
    server.seconds = seconds
    for _ in range(5):
        assert await asyncio.wait_for(names.resolve("n2", 7401), 0.11) == ["first"]
        await asyncio.sleep(2)
    assert server.lookups == (2 if seconds else 6)
    await names.close()


async def test_a_changed_address_is_followed_also_if_the_name_server_is_slow():
    server, names = await knowing_n2()
    server.address = "second"
    assert await names.resolve("n2", 7401) == ["second"]
    await asyncio.sleep(2)
    server.address = "third"
    server.seconds = 0.5
    assert await names.resolve("n2", 7401) == ["second"]
    await asyncio.sleep(0.5)
    assert await names.resolve("n2", 7401) == ["third"]


async def test_the_name_of_a_former_peer_is_forgotten():
    server, names = await knowing_n2()
    server.address = None
    names.keep(set())
    with pytest.raises(socket.gaierror):
        await names.resolve("n2", 7401)
