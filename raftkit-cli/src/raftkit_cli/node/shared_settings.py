"""The settings that all nodes of a cluster share, which ``raftkit node init --join`` copies from the other folders."""

from __future__ import annotations

import json
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from raftkit_core.config_file import load_node_file
from raftkit_core.errors import ConfigError
from raftkit_core.plugins.url import AdapterUrl
from raftkit_core.util.text_files import read_text

_OF_ONE_NODE = ("accept_replay", "enable_elect", "hold_levels")
"""Keys of ``[raft]`` that an operator sets on single nodes."""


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
        return "".join(f"{key} = {_toml(value)}\n" for key, value in self.sections.get(section, {}).items())

    def own_sections(self) -> str:
        """The text of all sections but ``[node]``, which also has keys that are not shared."""
        return "".join(f"\n[{name}]\n{self.lines(name)}" for name in self.sections if name != "node")


def shared_settings(out: Path, state_machine: str | None) -> SharedSettings:
    """Take each section from the first node in ``out`` that has it. A file that cannot be read is skipped."""
    files = {}
    rejoins = True
    for path in sorted(out.glob("*/raftkit.toml")):
        with suppress(ConfigError):
            files[path.parent.name] = _shared_in(path)
            rejoins &= load_node_file(path).rejoin_after_damage is not False
    found = SharedSettings({"state_machine": {"name": state_machine}} if state_machine else {}, [], rejoins)
    for section in ("node", "state_machine", "raft", "plugins"):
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
    }


def _toml(value: Any) -> str:
    """TOML differs from this JSON only by the sign between a key and its value."""
    return json.dumps(value, ensure_ascii=False, separators=(", ", " = "))
