"""The client API of a node: JSON under ``/v1``, MessagePack over ``/v1/ws``, ``/livez``, ``/readyz`` and ``/metrics``.

- ``routes`` is the table of routes, and adds them to a node's server; ``openapi`` describes them
- ``guard`` deadlines, limits and error translation around every handler
- ``schema`` bodies and answers · ``decode`` reads and checks requests · ``envelope`` writes answers and errors
- ``kv``, ``write``, ``cluster``, ``health``, ``socket`` … the handlers · ``metrics`` the Prometheus collector

Nothing here decides anything about consensus: every handler calls a method of ``Raft``.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkit_http.api.middleware import ClientApi
    from raftkit_http.routes.table import attach

__all__ = ["ClientApi", "attach"]


def __getattr__(name: str) -> object:
    # Imported on first use: clients need only `schema`, and must not pay for the server.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("raftkit_http.routes.table"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
