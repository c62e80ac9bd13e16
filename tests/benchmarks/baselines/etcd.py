"""Three members of etcd with their defaults, called from Python with aetcd, and natively with h2load."""

import asyncio
import re
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from ..cluster import addresses, get, kill, until
from ..measure import Meter, Sample
from . import h2load


def version() -> str:
    return subprocess.check_output(["etcd", "--version"], text=True).split()[2]


class Etcd:
    def __init__(self, urls: list[str], pids: list[int]) -> None:
        self._urls = urls
        self.pids = pids

    async def leader(self) -> str:
        async def leading() -> str | None:
            found = [url for url in self._urls if "\netcd_server_is_leader 1\n" in await get(f"{url}/metrics")]
            return found[0] if found else None

        return await until(leading)

    async def follower(self) -> str:
        leader = await self.leader()
        return next(url for url in self._urls if url != leader)

    @asynccontextmanager
    async def python_clients(self, count: int, url: str | None = None) -> AsyncIterator[list[Any]]:
        """Clients of the member at ``url``, or else of the leader."""
        import aetcd

        port = int((url or await self.leader()).rpartition(":")[2])
        async with AsyncExitStack() as stack:
            yield [await stack.enter_async_context(aetcd.Client("127.0.0.1", port)) for _ in range(count)]

    async def call_natively(
        self,
        method: str,
        request: Any,
        connections: int,
        streams: int,
        seconds: float,
        *,
        calls: int = 1,
        url: str | None = None,
    ) -> Sample:
        """Repeat a method of the service KV with a message of ``aetcd.rpc``. One operation is so many ``calls``."""
        member = url or await self.leader()
        route, message = f"{member}/etcdserverpb.KV/{method}", request.SerializeToString()
        before = await _succeeded(member, method)
        meter = Meter(self.pids)
        times = await h2load.call_grpc(route, message, connections, streams, seconds)
        meter.stop()
        del times[await _succeeded(member, method) - before :]  # h2load takes an error of gRPC for a success
        return meter.sample([sum(times[end - calls : end]) for end in range(calls, len(times) + 1, calls)], seconds)


async def _succeeded(url: str, method: str) -> int:
    counter = rf'^grpc_server_handled_total\{{grpc_code="OK",grpc_method="{method}",.* (\S+)$'
    return int(float(re.findall(counter, await get(f"{url}/metrics"), re.MULTILINE)[0]))


@asynccontextmanager
async def etcd_cluster() -> AsyncIterator[Etcd]:
    urls = list(addresses(6).values())
    clients, peers = urls[:3], urls[3:]
    members = ",".join(f"m{number}={peer}" for number, peer in enumerate(peers))
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkit-bench-"))
        pids = []
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            flags = ["--name", f"m{number}", "--initial-cluster", members]
            flags += ["--listen-client-urls", client, "--advertise-client-urls", client]
            flags += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            nowhere = subprocess.DEVNULL
            process = await asyncio.create_subprocess_exec("etcd", *flags, cwd=folder, stdout=nowhere, stderr=nowhere)
            stack.push_async_callback(kill, process)
            pids.append(process.pid)
        etcd = Etcd(clients, pids)
        await etcd.leader()
        yield etcd
