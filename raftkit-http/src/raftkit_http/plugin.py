"""The plugin of raftkit-http: ``http://`` as a network and as a client. aiohttp is imported only when a network or a
client is created."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkit_core.plugins import hookimpl

if TYPE_CHECKING:
    from raftkit_core.admin.client import ClusterClient
    from raftkit_core.network.interface import RaftNetworkFactory
    from raftkit_core.plugins import AdapterUrl, ClientRegistry, NetworkRegistry
    from raftkit_core.types.adapter import AdapterContext


@hookimpl
def raftkit_register_network(registry: NetworkRegistry) -> None:
    registry.add("http", _make_network)
    registry.add("https", _make_network)


@hookimpl
def raftkit_register_clients(registry: ClientRegistry) -> None:
    registry.add("http", _make_client)
    registry.add("https", _make_client)


def _make_network(url: AdapterUrl, context: AdapterContext) -> RaftNetworkFactory:
    from raftkit_http.protocol.settings import HttpSettings

    settings = HttpSettings.parse(url.text, context.security, context.secrets)
    from raftkit_http.peer.network import HttpNetworkFactory

    factory = HttpNetworkFactory(settings, context.node_id)
    factory.check_certificate(context.node_id)
    return factory


def _make_client(endpoints: list[str], options: Mapping[str, Any]) -> ClusterClient:
    """Make a client. With the option ``locks`` the client can hold locks, which expire ``lock_ttl`` seconds after their
    last renewal. See ``make_client`` for the other options."""
    from raftkit_http.client.base import make_client

    rest = {name: value for name, value in options.items() if name not in ("locks", "lock_ttl")}
    if not options.get("locks"):
        return make_client(endpoints, rest)
    from raftkit_core.locks.client import SESSION_SECONDS
    from raftkit_http.client.pipelined import Client

    return make_client(endpoints, rest, partial(Client, lock_ttl=options.get("lock_ttl", SESSION_SECONDS)))
