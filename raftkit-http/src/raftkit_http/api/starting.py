"""Answers at the address for clients while a node starts: ``/livez`` with 200, and everything else with 503."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from aiohttp import web

from raftkit_core.errors import AddressInUse, ConfigError, Unreachable
from raftkit_core.types.ids import NodeId
from raftkit_core.util.tasks import clean_up, shielded
from raftkit_http.server.app import HttpServer, decides_on_body

SILENT_SECONDS = 0.5
"""Seconds after which a starting node opens the temporary server. A node that starts faster never opens it."""


class StartingServer:
    """A temporary server that listens on the client address until the node's own server starts. All Raft groups that
    use this address share one temporary server."""

    def __init__(self, make_server: Callable[[], HttpServer]) -> None:
        self._make_server = make_server
        self._starts = 0
        self._ended = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def during_start(self, node_id: NodeId) -> AsyncIterator[None]:
        """Serve while a node starts. The server stops when all ``during_start`` blocks have ended, or at
        :meth:`stop`."""
        self._starts += 1
        if self._task is None:
            self._ended = asyncio.Event()
            self._task = asyncio.Task(self._serve(node_id, self._ended), name="answer probes")
        try:
            yield
        finally:
            self._starts -= 1
            if not self._starts:
                await clean_up(self.stop())

    async def stop(self) -> None:
        """Release the address. Idempotent."""
        self._ended.set()
        if (task := self._task) is not None:
            try:
                await shielded(task)
            finally:
                if self._task is task:
                    self._task = None

    async def _serve(self, node_id: NodeId, ended: asyncio.Event) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENT_SECONDS):
                await ended.wait()
        if ended.is_set():
            return

        @decides_on_body
        async def handle(request: web.Request) -> web.Response:
            return _response(request, node_id)

        server = self._make_server()
        server.add_routes([web.route("*", r"/{tail:[\s\S]*}", handle)])
        try:
            with suppress(AddressInUse, ConfigError):  # the node's own server reports these errors when it starts
                await server.start()
            await ended.wait()
        finally:
            await server.close()


def _response(request: web.Request, node_id: NodeId) -> web.Response:
    from raftkit_http.api.envelope import failure, success
    from raftkit_http.protocol.cluster_schema import HealthAnswer

    if request.method in ("GET", "HEAD") and request.path == "/livez":
        response = success(request, "health", HealthAnswer(node=node_id, alive=True))
    else:
        # Use the error that a client also gets for a closed port, so that it asks another node.
        starting = Unreachable(
            f"{node_id} is starting: it reads its data",
            hint="wait, or ask another node",
            retryable=True,
            outcome="not_applied",
        )
        response = failure(request, starting)
    response.force_close()
    return response
