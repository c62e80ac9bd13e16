"""The settings that all nodes of a cluster share, which ``raftkit node init --join`` copies from the other folders."""

import json
import tomllib
from pathlib import Path
from typing import Any, NamedTuple

from raftkit_core.config_file import load_node_file
from raftkit_core.errors import ConfigError
from raftkit_core.plugins.url import AdapterUrl
from raftkit_core.util.text_files import read_text

_OF_ONE_NODE = ("accept_replay", "enable_elect", "hold_levels")
"""Keys of ``[raft]`` that an operator sets on single nodes."""
_OWN_FILES = {"ca": "ca.pem", "cert": "node.pem", "key": "node.key", "tokens": "tokens"}
"""The keys of ``[security]`` that name the files in a node's folder."""
_SHARED_SECURITY = ("allowed_hosts", "peer_networks")


class SharedSettings(NamedTuple):
    sections: dict[str, dict[str, Any]]
    warnings: list[str]
    rejoins_after_damage: bool = True
    """False if an operator has turned that off on another node."""

    @property
    def machine(self) -> str:
        return str(self.sections.get("state_machine", {}).get("name", "kv"))

    @property
    def shown_machine(self) -> str:
        return AdapterUrl("", text=self.machine).masked()

    def lines(self, section: str) -> str:
        return _lines(self.sections.get(section, {}))

    def security_lines(self) -> str:
        return _lines(_OWN_FILES) + self.lines("security")

    def own_sections(self) -> str:
        """The text of all sections but ``[node]`` and ``[security]``, which also have keys that are not shared."""
        return "".join(f"\n[{name}]\n{self.lines(name)}" for name in self.sections if name not in ("node", "security"))


def shared_settings(out: Path, state_machine: str | None) -> SharedSettings:
    """Take each section from the first node in ``out`` that has it, and of ``[security]`` each key. Warn of files that
    cannot be read, and of security settings that are left out."""
    files = {}
    warnings = []
    left_out: dict[str, list[str]] = {}
    rejoins = True
    for path in sorted(out.glob("*/raftkit.toml")):
        try:
            files[path.parent.name] = _shared_in(path)
            rejoins &= load_node_file(path).rejoin_after_damage is not False
            for setting in _left_out_of(path):
                left_out.setdefault(setting, []).append(path.parent.name)
        except ConfigError as error:
            warnings.append(f"the new raftkit.toml may lack settings of {path.parent.name}: {error.message}")
    for setting, node_ids in left_out.items():
        warnings.append(f"{setting} of {', '.join(node_ids)} is not copied: add it to the new raftkit.toml if needed")
    found = SharedSettings({"state_machine": {"name": state_machine}} if state_machine else {}, warnings, rejoins)
    if security := {key: value for file in reversed(files.values()) for key, value in file["security"].items()}:
        found.sections["security"] = security
    for section in ("node", "state_machine", "raft", "plugins", "security"):
        tables = {node_id: file[section] for node_id, file in files.items()}
        if chosen := found.sections.get(section) or next(filter(None, tables.values()), None):
            found.sections[section] = chosen
            if others := [node_id for node_id, table in tables.items() if table != chosen]:
                found.warnings.append(f"check [{section}] in the new raftkit.toml: it differs from {', '.join(others)}")
    return found


def _shared_in(path: Path) -> dict[str, dict[str, Any]]:
    machine = load_node_file(path).state_machine
    tables = tomllib.loads(read_text(path))
    return {
        "node": {key: value for key, value in tables.get("node", {}).items() if key in ("group", "services")},
        "state_machine": {"name": machine} if machine else {},
        "raft": {key: value for key, value in tables.get("raft", {}).items() if key not in _OF_ONE_NODE},
        "plugins": tables.get("plugins", {}),
        "security": {
            key: value for key, value in tables.get("security", {}).items() if value and key in _SHARED_SECURITY
        },
    }


def _left_out_of(path: Path) -> list[str]:
    """The keys of ``[security]`` and the options of the network URL that a new node does not get."""
    tables = tomllib.loads(read_text(path))
    keys = [key for key, value in tables.get("security", {}).items() if value and value != _OWN_FILES.get(key)]
    url = tables.get("network", {}).get("url")
    options = AdapterUrl.parse(url).options if url else {}
    return [
        *(f"[security] {key}" for key in keys if key not in _SHARED_SECURITY),
        *(f"the option {option} in [network] url" for option in options if option != "advertise"),
    ]


def _lines(table: dict[str, Any]) -> str:
    return "".join(f"{key} = {_toml(value)}\n" for key, value in table.items())


def _toml(value: Any) -> str:
    """TOML differs from this JSON only by the sign between a key and its value."""
    return json.dumps(value, ensure_ascii=False, separators=(", ", " = "))
