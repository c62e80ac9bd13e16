"""The decorator with which a module declares its routes."""

from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web

from raftkit_http.api.middleware import Call, Role, Route


class Routes(list[Route]):
    """The routes of one module. Calling it gives a decorator that adds one; the arguments are those of ``Route``."""

    def __call__[Handler: Callable[[Call], Awaitable[web.StreamResponse]]](
        self, method: str, path: str, role: Role, summary: str, **details: Any
    ) -> Callable[[Handler], Handler]:
        def add(handler: Handler) -> Handler:
            self.append(Route(method, path, role, summary, handler, **details))
            return handler

        return add
