"""The simulated sockets carry any protocol of asyncio, and their faults act as those of a real network."""

import asyncio

import pytest
from simulated_machine import simulated_machine
from simulated_network import WINDOW_BYTES

from raftkit_core.testing.virtual_time import OWNER
from suites.client_simulation.cluster import spawn


def with_echo_server(test):
    async def echo(reader, writer):
        try:
            while data := await reader.read(65536):
                writer.write(data)
        except ConnectionError:
            pass
        writer.close()

    async def main():
        OWNER.set("client")
        network = asyncio.get_running_loop().network
        address = network.ip_of("server"), 1000
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*address)
        server = await spawn("server", asyncio.start_server(echo, *address))
        reader, writer = await asyncio.open_connection(*address)
        await test(network, reader, writer)
        writer.transport.abort()
        network.kill("server")
        server.close()
        await asyncio.sleep(1)

    def run():
        with simulated_machine(1) as runner:
            runner.run(main())

    return run


async def is_silent(reader):
    try:
        await asyncio.wait_for(reader.read(1), 60)
    except TimeoutError:
        return True
    return False


@with_echo_server
async def test_a_partition_holds_bytes_and_their_sender_up_until_it_heals(network, reader, writer):
    data = bytes(range(256)) * 4096
    network.partition(["client"], ["server"])
    writer.write(data)
    assert await is_silent(reader)
    assert writer.transport.get_write_buffer_size() == len(data) - WINDOW_BYTES
    network.cuts.clear()
    assert await reader.readexactly(len(data)) == data


@with_echo_server
async def test_a_paused_process_answers_afterwards(network, reader, writer):
    network.loop.freeze("server")
    writer.write(b"x")
    assert await is_silent(reader)
    network.loop.thaw("server")
    assert await reader.read(1) == b"x"


@with_echo_server
async def test_a_dropped_connection_is_silent_and_a_reset_one_raises(network, reader, writer):
    [connection] = network.connections_of("client")
    connection.drop()
    writer.write(b"x")
    assert await is_silent(reader)
    connection.reset()
    with pytest.raises(ConnectionResetError):
        await reader.read(1)
