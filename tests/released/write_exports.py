"""Writes ``export.json`` and ``feed.json`` among the release's golden files: the HTTP response of a node, and the rows
that the release's client reads, with and without the class. ``write_stores_on_segments.py`` records the cursors at
which a reader continues after an upgrade.

``record_release.py`` runs it with the Python of the release.
"""

import asyncio
from contextlib import suppress

import aiohttp
import golden_files
from every_type import CALLS, OnLeader, Refused
from recorded_rows import read_export, read_feed
from write_formats import text

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client

KINDS = {"rows": None, "typed rows": OnLeader}
TRANSPORT_HEADERS = ("Date", "Server", "Transfer-Encoding", "Connection")


async def response_to(url, target):
    async with aiohttp.request("GET", url + target, raise_for_status=True) as response:
        headers = {name: value for name, value in response.headers.items() if name not in TRANSPORT_HEADERS}
        return {"target": target, "headers": headers, "body": text(await response.read())}


async def record():
    (url,) = free_urls(1)
    node = open_raft("n1", storage="memory:", state_machine=OnLeader, network=url, initial_cluster={"n1": Node(url)})
    async with node, Client([url], timeout=60) as client:
        start = await read_export(client)
        for make in CALLS.values():
            with suppress(Refused):
                await make(OnLeader(client))
        export = await response_to(url, "/v1/state/export")
        export["probe"] = await response_to(url, "/v1/members")  # a client sends this before a download
        feed = await response_to(url, f"/v1/state/changes?follow=0&from_revision={start['index'] + 1}")
        feed["after"] = start["cursor"]
        for form, kind in KINDS.items():
            export[form] = await read_export(client, kind)
            feed[form] = await read_feed(client, start["cursor"], kind)
    return {"export": export, "feed": feed}


if __name__ == "__main__":
    files = asyncio.run(record())
    for name, content in files.items():
        golden_files.record(name, content)
