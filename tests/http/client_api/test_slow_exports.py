"""The pace of a reader does not decide whether it gets its whole export."""

import io
from contextlib import aclosing

import pytest
from library_nodes import cluster

from raftkit_core import Replicated, command
from raftkit_core.node.server_access import NodeAccess
from raftkit_http import Client
from raftkit_http.client import download


class Shop(Replicated, run_on="leader"):
    products: dict[int, str]

    @command
    def fill(self, first: int) -> None:
        self.products.update({number: f"{number:0200}" for number in range(first, first + 2000)})


@pytest.mark.slow
@pytest.mark.real_io
async def test_a_reader_no_longer_needs_the_node_once_it_has_the_first_row(tmp_path):
    async with cluster(tmp_path, machine=Shop) as nodes, Client(list(nodes.urls.values()), timeout=30) as client:
        for first in range(0, 20_000, 2000):
            await Shop(client).fill(first)
        async with aclosing(client.export()) as pieces:
            rows = (await anext(pieces)).changes
            assert NodeAccess(nodes.rafts["n1"]).data._exports == 0
            await nodes.stop("n1")
            rows += [row async for piece in pieces for row in piece.changes]
    assert [row.path[1] for row in rows[1:]] == list(range(20_000))


@pytest.mark.parametrize("room", [None, 0, 3, 4, 99])
async def test_an_export_is_whole_without_room_for_a_temporary_file(room, monkeypatch):
    class SmallFile(io.BytesIO):
        def __init__(self, buffering):
            if room is None:
                raise FileNotFoundError

        def write(self, data):
            if self.tell() == room:
                raise OSError("no space left")
            return super().write(data[: room - self.tell()])

    async def chunks():
        for chunk in b"abc", b"def", b"ghi":
            yield chunk

    monkeypatch.setattr(download, "TemporaryFile", SmallFile)
    assert b"".join([chunk async for chunk in download.spooled(chunks())]) == b"abcdefghi"
