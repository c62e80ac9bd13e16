"""Plugins: how adapters (storages, networks, clients, state machines) are found and created.

``hookspecs`` declares the hooks, and ``registry`` collects the factories that the hooks register. ``url`` parses
adapter URLs. ``plugin`` describes one plugin, and ``manager`` loads a set of plugins and creates adapters from them.
``trace`` records what plugins do while they load. ``builtin`` is the plugin of raftkit-core itself. ``importing``
creates the adapters that an application defines without a plugin. ``install_hints`` tells the user how to install a
missing package.

Names are imported on first use (PEP 562), so that importing ``hookimpl`` loads only pluggy.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkit_core.plugins.hookspecs import DoctorCheck, DoctorFinding, hookimpl, hookspec
    from raftkit_core.plugins.manager import LoadedPlugins, load_plugins
    from raftkit_core.plugins.plugin import PluginInfo
    from raftkit_core.plugins.registry import (
        ClientRegistry,
        NetworkRegistry,
        StateMachineRegistry,
        StorageRegistry,
    )
    from raftkit_core.plugins.url import AdapterUrl, convert_options

__all__ = [
    "AdapterUrl",
    "ClientRegistry",
    "DoctorCheck",
    "DoctorFinding",
    "LoadedPlugins",
    "NetworkRegistry",
    "PluginInfo",
    "StateMachineRegistry",
    "StorageRegistry",
    "convert_options",
    "hookimpl",
    "hookspec",
    "load_plugins",
]

_HOMES = {
    "AdapterUrl": "url",
    "ClientRegistry": "registry",
    "DoctorCheck": "hookspecs",
    "DoctorFinding": "hookspecs",
    "LoadedPlugins": "manager",
    "NetworkRegistry": "registry",
    "PluginInfo": "plugin",
    "StateMachineRegistry": "registry",
    "StorageRegistry": "registry",
    "convert_options": "url",
    "hookimpl": "hookspecs",
    "hookspec": "hookspecs",
    "load_plugins": "manager",
}


def __getattr__(name: str) -> object:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(f"{__name__}.{home}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
