"""What a plugin registers: factories of adapters, by scheme or name.

Each hook call of each plugin gets a registry of its own, so a hook that fails half-way adds nothing.
"""

from __future__ import annotations

import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, cast

from raftkit_core.errors import BadAdapterUrl, DuplicateScheme, PluginError
from raftkit_core.plugins.url import AdapterUrl

if TYPE_CHECKING:
    from raftkit_core.admin.client import ClusterClient
    from raftkit_core.network.interface import RaftNetworkFactory
    from raftkit_core.state_machine.interface import RaftStateMachine
    from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
    from raftkit_core.types.adapter import AdapterContext

Kind = Literal["storage", "snapshots", "network", "clients", "state_machine", "services"]

KINDS: dict[Kind, str] = {
    "storage": "log storage",
    "snapshots": "snapshot storage",
    "network": "network",
    "clients": "client",
    "state_machine": "state machine",
    "services": "service",
}
"""Each kind of adapter and its name in messages."""

PUBLISHED: dict[Kind, dict[str, str]] = {
    "storage": {
        "memory": "raftkit-core",
        "segments": "raftkit-core",
        "import": "raftkit-core",
        "sqlite": "raftkit-sqlite",
        "redis": "raftkit-redis",
        "rediss": "raftkit-redis",
    },
    "snapshots": {"memory": "raftkit-core", "file": "raftkit-core", "import": "raftkit-core"},
    "network": {
        "memory": "raftkit-core",
        "import": "raftkit-core",
        "http": "raftkit-http",
        "https": "raftkit-http",
    },
    "clients": {"http": "raftkit-http", "https": "raftkit-http"},
    "state_machine": {
        "kv": "raftkit-core",
        "import": "raftkit-core",
        "sqlite-kv": "raftkit-sqlite",
        "redis-kv": "raftkit-redis",
        "rediss-kv": "raftkit-redis",
    },
    "services": {},
}
"""For each kind of adapter and each URL scheme, the raftkit package that provides it. Used to choose the plugin to load
first, and to tell the user what to install."""

APPLICATION = "application"
"""Placeholder distribution name for a plugin that the application passes in directly."""

type AdapterChoice[T] = str | AdapterUrl | T | Callable[..., T]
"""How a program chooses an adapter: a URL or name, the adapter itself, or a class or function that makes it."""

LogStorageFactory: TypeAlias = "Callable[[AdapterUrl, AdapterContext], RaftLogStorage]"
SnapshotStorageFactory: TypeAlias = "Callable[[AdapterUrl, AdapterContext], RaftSnapshotStorage]"
NetworkFactory: TypeAlias = "Callable[[AdapterUrl, AdapterContext], RaftNetworkFactory]"
ClientFactory: TypeAlias = "Callable[[list[str], Mapping[str, Any]], ClusterClient]"
StateMachineFactory: TypeAlias = "Callable[[AdapterUrl, AdapterContext], RaftStateMachine]"
StateMachineFactoryOfContext: TypeAlias = "Callable[[AdapterContext], RaftStateMachine]"

_SCHEME_NAME = re.compile(r"[a-z][a-z0-9+._-]*\Z")


@dataclass(frozen=True, slots=True)
class Registration:
    """One factory and the plugin that registered it. ``paired`` marks a snapshot storage that belongs to the log
    storage of the same scheme."""

    kind: Kind
    scheme: str
    factory: Callable[..., Any]
    plugin: str
    distribution: str
    paired: bool = False


class AdapterRegistry:
    """Collects the factories that one plugin registers in one hook call."""

    kind: Kind

    def __init__(self, plugin: str, distribution: str) -> None:
        self.plugin = plugin
        self.distribution = distribution
        self.registrations: list[Registration] = []

    def _add(self, kind: Kind, scheme: str, factory: Any, *, paired: bool = False) -> None:
        if not _SCHEME_NAME.match(scheme):
            raise PluginError(
                f"plugin {self.plugin} registers {scheme!r} as a {KINDS[kind]}, which no URL can name",
                hint="use a lower-case letter, then letters, digits or one of + . _ -",
            )
        if not callable(factory):
            raise PluginError(f"plugin {self.plugin} registers {scheme!r} with {factory!r}, which cannot be called")
        if any(known.scheme == scheme and known.kind == kind for known in self.registrations):
            raise DuplicateScheme(f"plugin {self.plugin} registers the {KINDS[kind]} {scheme!r} twice")
        self.registrations.append(Registration(kind, scheme, factory, self.plugin, self.distribution, paired))


class StorageRegistry(AdapterRegistry):
    """Collects a plugin's factories of log storages and snapshot storages. A factory must do no IO; IO begins in the
    storage's ``open``."""

    kind = "storage"

    def add(self, scheme: str, factory: LogStorageFactory, *, snapshots: SnapshotStorageFactory | None = None) -> None:
        """Add a log storage. ``snapshots`` creates its snapshot storage from the same URL, unless the user chooses
        another snapshot storage.

        Raises: DuplicateScheme, PluginError (a scheme that no URL can have).
        """
        self._add("storage", scheme, factory)
        if snapshots is not None:
            self._add("snapshots", scheme, snapshots, paired=True)

    def add_snapshots(self, scheme: str, factory: SnapshotStorageFactory) -> None:
        """Add a snapshot storage that is used only if the user names it. Raises: DuplicateScheme, PluginError."""
        self._add("snapshots", scheme, factory)


class NetworkRegistry(AdapterRegistry):
    """Collects a plugin's factories of transports. A factory must do no IO; IO begins in the transport's ``serve`` or
    its first call."""

    kind = "network"

    def add(self, scheme: str, factory: NetworkFactory) -> None:
        """Raises: DuplicateScheme, PluginError."""
        self._add("network", scheme, factory)


class ClientRegistry(AdapterRegistry):
    """Collects a plugin's factories of cluster clients. A factory must do no IO; IO begins in the client's
    ``__aenter__``."""

    kind = "clients"

    def add(self, scheme: str, factory: ClientFactory) -> None:
        """Raises: DuplicateScheme, PluginError."""
        self._add("clients", scheme, factory)


class StateMachineRegistry(AdapterRegistry):
    """Collects a plugin's factories of state machines, by name. A factory must do no IO; IO begins in the state
    machine's ``open``."""

    kind = "state_machine"

    def add(
        self, name: str, factory: StateMachineFactory | StateMachineFactoryOfContext | type | Callable[..., type]
    ) -> None:
        """``factory`` is called as ``factory(url, context)`` if it takes two arguments, else as ``factory(context)``.
        It may return a replicated class, or be one.

        Raises: DuplicateScheme, PluginError (the factory accepts neither form).
        """
        given: Any = factory  # a plugin may pass a value of any type
        if hasattr(given, "__raftkit__"):
            given = _without_url(lambda context: cast(Any, factory), name)
        elif callable(given) and not _accepts(given, 2):
            if not _accepts(given, 1):
                raise PluginError(
                    f"plugin {self.plugin}: the factory of state machine {name!r} takes neither (url, context) nor"
                    " (context)"
                )
            given = _without_url(given, name)
        self._add("state_machine", name, given)


class ServiceRegistry(AdapterRegistry):
    """Collects a plugin's services, by name."""

    kind = "services"

    def add(self, name: str, service: Callable[..., object]) -> None:
        """``service(host)`` is called for each node whose settings list ``name``.

        Raises: DuplicateScheme, PluginError.
        """
        self._add("services", name, service)


def _without_url(factory: Callable[..., RaftStateMachine], name: str) -> StateMachineFactory:
    def make(url: AdapterUrl, context: AdapterContext) -> RaftStateMachine:
        if url.path or url.host:
            raise BadAdapterUrl(f"state machine {name} takes no address: {url}", hint=f"write {name}")
        url.require_no_options()
        return factory(context)

    return make


def _accepts(factory: Callable[..., Any], count: int) -> bool:
    """Whether ``factory`` can be called with ``count`` positional arguments."""
    try:
        inspect.signature(factory, annotation_format=Format.FORWARDREF).bind(*range(count))
    except TypeError, ValueError:
        return False
    return True


__all__ = ["AdapterRegistry", "Registration"]
