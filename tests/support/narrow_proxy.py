"""A proxy on loopback that limits the bandwidth towards one port."""

import asyncio
from contextlib import asynccontextmanager, suppress


class NarrowProxy:
    """Its connections share ``bytes_per_second``, in turns of 10 ms. Only one direction is limited."""

    def __init__(self, target_port, bytes_per_second, *, limits_responses=False):
        self._limits_responses = limits_responses
        self.bytes_per_second = bytes_per_second
        self.carried = 0
        self._target_port = target_port
        self._free_at = 0.0
        self._tasks = []

    @asynccontextmanager
    async def listening(self, port=0):
        """Yield the proxy's URL."""
        server = await asyncio.start_server(self._accept, "127.0.0.1", port)
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            server.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader, writer):
        self._tasks.append(asyncio.create_task(self._join(reader, writer)))

    async def _join(self, reader, writer):
        try:
            responses, requests = await asyncio.open_connection("127.0.0.1", self._target_port)
            self._tasks.append(asyncio.create_task(self._carry(reader, requests, is_narrow=not self._limits_responses)))
            await self._carry(responses, writer, is_narrow=self._limits_responses)
        finally:
            writer.close()

    async def _carry(self, reader, writer, *, is_narrow):
        now = asyncio.get_running_loop().time
        try:
            with suppress(OSError):
                while data := await reader.read(self.bytes_per_second // 100):
                    if is_narrow:
                        self.carried += len(data)
                        self._free_at = max(self._free_at, now() - 0.01) + len(data) / self.bytes_per_second
                        await asyncio.sleep(self._free_at - now())
                    writer.write(data)
                    await writer.drain()
        finally:
            writer.close()
