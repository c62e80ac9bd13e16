"""The client APIs of several independent Raft groups that are served at one address. A request selects its group with
the header ``Raftkit-Group``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from urllib.parse import unquote

import msgspec
from aiohttp import web

from raftkit_core.errors import BadRequest, NotFound, RaftError
from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_http.api.middleware import Call, ClientApi, Route
from raftkit_http.protocol.printable import quoted
from raftkit_http.protocol.schema import GROUP_HEADER

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class GroupApis:
    """Passes each request to the API of its group."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._routes = list(routes)
        self._apis: dict[str, ClientApi] = {}
        self._handlers: dict[tuple[str, str], dict[str, Handler]] = {}
        """The handlers by method and path, then by group."""

    def add(self, group: str, api: ClientApi) -> None:
        """Serve ``api`` for ``group``. It replaces the API of an earlier node of that group."""
        for other in self._apis.values():
            api.share_budget(other)
        self._apis[group] = api
        for route in self._routes:
            self._handlers.setdefault((route.method, route.path), {})[group] = api.guarded(route)

    async def close(self, group: str | None = None) -> None:
        """Close the API of ``group``, or all APIs. A closed API refuses requests with "shutting down"."""
        await asyncio.gather(*(api.close() for name, api in self._apis.items() if group in (name, None)))

    def route_defs(self) -> list[web.RouteDef]:
        """The routes for aiohttp."""
        return [web.route(route.method, route.path, self._handler(route)) for route in self._routes]

    def _handler(self, route: Route) -> Handler:
        handlers = self._handlers.setdefault((route.method, route.path), {})

        async def handle(request: web.Request) -> web.StreamResponse:
            given = request.headers.get(GROUP_HEADER)
            if given is not None:
                group = unquote(given)
            else:
                group = next(iter(handlers)) if len(handlers) == 1 else DEFAULT_GROUP
            handler = handlers.get(group)
            return await (self._refusing(route, request) if handler is None else handler(request))

        return handle

    def _refusing(self, route: Route, request: web.Request) -> Awaitable[web.StreamResponse]:
        """Refuse a request for a Raft group that is not served here, or a request that does not say which of several
        groups it is for. The usual access checks run first."""
        given = request.headers.get(GROUP_HEADER)
        if given is None:
            known = ", ".join(sorted(self._apis))
            error: RaftError = BadRequest(
                f"several groups are served here: {known}", hint=f"name one in {GROUP_HEADER}, or in Client(group=…)"
            )
        else:
            error = NotFound(f"no group {quoted(given)} is served here")

        async def refuse(call: Call) -> web.StreamResponse:
            raise error

        api = next(iter(self._apis.values()))
        return api.guarded(msgspec.structs.replace(route, handler=refuse))(request)
