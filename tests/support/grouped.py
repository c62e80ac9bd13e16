"""Nodes of several groups at one address. As a program: ``grouped.py async|blocking FOLDER ID URL,… GROUP,… PAUSE``."""

import asyncio
import sys
import time
from contextlib import AsyncExitStack, ExitStack
from functools import cache
from pathlib import Path

from raftkit_core import Node, load_plugins, open_raft

plugins = cache(load_plugins)


def opening(folder, urls, group, node="n1", **options):
    members = {f"n{number}": Node(url) for number, url in enumerate(urls, 1)}
    usual = {"storage": "segments:log", "data_dir": folder / node / group, "initial_cluster": members}
    return open_raft(node, group=group, plugins=plugins(), **usual | {"network": members[node].peer} | options)


async def serve(openings, pause):
    async with AsyncExitStack() as stack:
        for each in openings:
            await stack.enter_async_context(each)
            await asyncio.sleep(pause)
        print("open", flush=True)
        await asyncio.Event().wait()


def serve_blocking(openings, pause):
    with ExitStack() as stack:
        for each in openings:
            stack.enter_context(each)
            time.sleep(pause)
        print("open", flush=True)
        time.sleep(3600)


if __name__ == "__main__":
    import resource

    form, folder, node, urls, groups, pause = sys.argv[1:]
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    openings = [opening(Path(folder), urls.split(","), group, node) for group in groups.split(",")]
    if form == "async":
        asyncio.run(serve(openings, float(pause)))
    else:
        serve_blocking(openings, float(pause))
