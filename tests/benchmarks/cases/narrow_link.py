"""A follower behind a narrow link catches up after a burst of writes."""

import asyncio
import os
import time
from functools import partial

from yarl import URL

from raftkit_core import Node
from raftkit_http import Client
from support.narrow_proxy import NarrowProxy

from ..cluster import RAFTKIT, addresses, get, raftkit_servers, until
from ..measure import Pace, Row, figure

BYTES_PER_SECOND = 25_000_000 // 8
BURST_MIB = 16
"""As much as a leader keeps in flight. The link needs more than twice the timeout of an append for it."""


async def narrow_link(pace: Pace) -> list[Row]:
    mib = BURST_MIB if pace.warms_up else 1
    value, sent, seconds = os.urandom(2**20 // 16), [], []
    async with raftkit_servers("--storage", pace.storage) as servers:
        (url,) = addresses(1).values()
        proxy = NarrowProxy(URL(url).port, BYTES_PER_SECOND)
        async with (
            proxy.listening() as outer,
            servers.client(await servers.leader()) as client,
            Client([url], discover=False) as distant,
        ):
            flags = ["--id", "far", "--storage", pace.storage, "--network", f"{url}?advertise={outer}"]
            nowhere = asyncio.subprocess.DEVNULL
            servers.processes["far"] = await asyncio.create_subprocess_exec(
                RAFTKIT, "node", "run", *flags, cwd=servers.folder, stdout=nowhere, stderr=nowhere
            )
            await until(partial(get, f"{url}/v1/status"))
            await client.admin.add_learner("far", Node(outer))
            for turn in range(pace.runs):
                before, began = proxy.carried, time.perf_counter()
                for _ in range(mib):
                    await asyncio.gather(*(client.kv_put("k", value) for _ in range(16)))
                await client.kv_put(f"end{turn}", b"1")
                await until(partial(distant.kv_get, f"end{turn}", consistency="stale"))
                sent.append((proxy.carried - before) / (mib * 2**20))
                seconds.append((time.perf_counter() - began) * BYTES_PER_SECOND / (mib * 2**20))
    return [
        figure("a follower at 25 Mbit/s: bytes sent", "times the bytes written", *sent),
        figure("a follower at 25 Mbit/s: catching up", "times what the link needs", *seconds),
    ]
