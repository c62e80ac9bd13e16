"""h2load: a client in C++ for HTTP and gRPC that leaves nearly all of the processor to the servers."""

import asyncio
import struct
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ..measure import Meter, Sample


async def post_json(url: str, body: bytes, connections: int, seconds: float, servers: Sequence[int]) -> Sample:
    meter = Meter(servers)
    flags = ["--h1", f"-c{connections}", "-H", "content-type: application/json"]
    return meter.sample(await _latencies(url, body, seconds, flags), seconds)


async def call_grpc(url: str, message: bytes, connections: int, streams: int, seconds: float) -> list[float]:
    """The seconds of every call. gRPC reports errors with status 200, so the caller must check that there were none."""
    flags = [f"-c{connections}", f"-m{streams}", "-H", "content-type: application/grpc", "-H", "te: trailers"]
    return await _latencies(url, struct.pack(">BI", 0, len(message)) + message, seconds, flags)


async def _latencies(url: str, body: bytes, seconds: float, flags: list[str]) -> list[float]:
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        data, log = Path(folder, "body"), Path(folder, "log")
        await asyncio.to_thread(data.write_bytes, body)
        command = ["h2load", f"-D{seconds * 1000:.0f}ms", "-d", data, "--log-file", log, *flags, url]
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)
        if await process.wait() != 0:
            raise RuntimeError(f"{command} failed")
        requests = [line.split() for line in (await asyncio.to_thread(log.read_text)).splitlines()]
    if refused := {status for _, status, _ in requests} - {"200"}:
        raise RuntimeError(f"{url} responded with {refused}")
    return [int(microseconds) / 1e6 for _, _, microseconds in requests]
