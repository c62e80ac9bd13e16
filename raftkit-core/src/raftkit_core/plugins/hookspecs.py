"""The hooks of raftkit-core. Imports only pluggy, so that ``from raftkit_core import hookimpl`` is fast.

Hooks are synchronous, take keyword arguments, are called at start-up only and do no IO: they register factories. A
later version may add an argument (a plugin that does not name it is called without it), but removes none. A plugin
whose hook raises is listed as broken; other plugins are not affected.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import pluggy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from raftkit_core.config import Config
    from raftkit_core.instrument import Instrument
    from raftkit_core.plugins.registry import (
        ClientRegistry,
        NetworkRegistry,
        ServiceRegistry,
        StateMachineRegistry,
        StorageRegistry,
    )
    from raftkit_core.plugins.url import AdapterUrl
    from raftkit_core.types.adapter import AdapterContext
    from raftkit_core.types.ids import NodeId

PROJECT = "raftkit"
"""pluggy project name, entry-point group and prefix of every hook."""

hookspec = pluggy.HookspecMarker(PROJECT)
hookimpl = pluggy.HookimplMarker(PROJECT)


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """One result of a check of ``raftkit doctor``. ``hint`` tells the user which command to run or what to change."""

    level: Literal["ok", "warning", "error"]
    message: str
    hint: str | None = None


@dataclass(frozen=True, slots=True)
class DoctorCheck:
    """A named check that ``raftkit doctor`` runs. ``run`` receives the node's ``data_dir``, or None if no node was
    given. It may do IO, but must not block forever.

    ``run_for_adapter`` is called with the URL of the node's storage and with that of its state machine, if they are
    named. It must ignore the schemes of other plugins.
    """

    name: str
    run: Callable[[Path | None], Iterable[DoctorFinding]]
    run_for_adapter: Callable[[AdapterUrl, AdapterContext], Iterable[DoctorFinding]] | None = None


@hookspec
def raftkit_register_storage(registry: StorageRegistry) -> None:
    """Add log storages: ``registry.add("lmdb", factory)``, where ``factory(url, context)`` makes a ``RaftLogStorage``.

    ``snapshots=`` adds a factory of the ``RaftSnapshotStorage`` that belongs to it; without one the node keeps
    snapshots as files. Called once per ``load_plugins``, when this plugin is first needed.
    """


@hookspec
def raftkit_register_network(registry: NetworkRegistry) -> None:
    """Add transports: ``registry.add("tcp", factory)``, where ``factory(url, context)`` makes a ``RaftNetworkFactory``.

    The url has the address to listen on and the one to advertise. Called once per ``load_plugins``, when this plugin is
    first needed.
    """


@hookspec
def raftkit_register_clients(registry: ClientRegistry) -> None:
    """Add clients: ``registry.add("tcp", factory)``, where ``factory(endpoints, options)`` makes a ``ClusterClient``.

    The URL scheme of the endpoints selects the factory. Called once per ``load_plugins``, when this plugin is first
    needed.
    """


@hookspec
def raftkit_register_state_machine(registry: StateMachineRegistry) -> None:
    """Add state machines by name: ``registry.add("bank", factory)``.

    ``factory(url, context)``, or just ``factory(context)``, makes a ``RaftStateMachine``; the url is what the user
    wrote (``bank`` or ``bank:///path?option=1``). Called once per ``load_plugins``, when this plugin is first needed.
    """


@hookspec
def raftkit_register_services(registry: ServiceRegistry) -> None:
    """Add services by name: ``registry.add("presence", Presence)``, where ``Presence(host)`` registers operations and
    jobs with a ``ServiceHost``.

    A node runs only the services that its settings list. Called once per ``load_plugins``, when this plugin is first
    needed.
    """


@hookspec
def raftkit_instruments(node_id: NodeId, config: Config) -> Instrument | Sequence[Instrument] | None:
    """Return instruments, objects that observe a node's activity, for a node that is about to start. Called once per
    node. A Prometheus collector may be among them; its metrics appear on ``/metrics``.

    If it raises, the node starts without the instruments of this plugin and logs the error.
    """
    return None


@hookspec
def raftkit_doctor_checks() -> Iterable[DoctorCheck]:
    """Return checks for ``raftkit doctor``. Called once per run of that command. The checks may do IO, but the hook
    itself must not."""
    return ()
