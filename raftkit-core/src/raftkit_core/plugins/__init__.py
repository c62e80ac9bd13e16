"""Plugins: how adapters (storages, networks, clients, state machines) are found and created.

``hookspecs`` declares the hooks, and ``registry`` collects the factories that the hooks register. ``url`` parses
adapter URLs. ``plugin`` describes one plugin, and ``manager`` loads a set of plugins and creates adapters from them.
``trace`` records what plugins do while they load. ``builtin`` is the plugin of raftkit-core itself. ``importing``
creates the adapters that an application defines without a plugin. ``install_hints`` tells the user how to install a
missing package. ``transport`` is the base class for a network whose library carries whole messages.

Names are imported on first use (PEP 562), so that importing ``hookimpl`` loads only pluggy.
"""

from typing import TYPE_CHECKING

from raftkit_core.util.lazy import lazy_names

if TYPE_CHECKING:
    from raftkit_core.plugins.hookspecs import DoctorCheck, DoctorFinding, hookimpl, hookspec
    from raftkit_core.plugins.manager import LoadedPlugins, load_plugins
    from raftkit_core.plugins.plugin import PluginInfo
    from raftkit_core.plugins.registry import (
        ClientRegistry,
        NetworkRegistry,
        ServiceRegistry,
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
    "ServiceRegistry",
    "StateMachineRegistry",
    "StorageRegistry",
    "convert_options",
    "hookimpl",
    "hookspec",
    "load_plugins",
]


if not TYPE_CHECKING:  # or type checkers would accept every name
    __getattr__, __dir__ = lazy_names(
        __name__,
        {
            ".hookspecs": "DoctorCheck DoctorFinding hookimpl hookspec",
            ".manager": "LoadedPlugins load_plugins",
            ".plugin": "PluginInfo",
            ".registry": "ClientRegistry NetworkRegistry ServiceRegistry StateMachineRegistry StorageRegistry",
            ".url": "AdapterUrl convert_options",
        },
    )
