"""Imports a replicated class, in this process and in a second one, which runs this module."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path

from raftkit_core.errors import BrokenPlugin
from raftkit_core.plugins.importing import imported
from raftkit_core.plugins.url import AdapterUrl
from raftkit_core.replicated.base import Replicated
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.running.machine import ReplicatedMachine


def machine_of(name: str) -> ReplicatedMachine:
    """Make a state machine of the class ``module:Class``. Raises: BadAdapterUrl, BrokenPlugin."""
    if (folder := str(Path.cwd())) not in sys.path:
        sys.path.append(folder)
    with redirect_stdout(sys.stderr):
        found = imported(AdapterUrl.parse(f"import:{name.removeprefix('import:')}"))
    if Replicated not in getattr(found, "__mro__", ())[1:]:
        raise BrokenPlugin(f"{name} is no replicated class", hint="name a subclass of raftkit_core.Replicated")
    return machine_type(found)()


def values_in_another_process(name: str, file: Path, timeout_s: float) -> dict[str, int]:
    """Return the ``declared_values`` of the class in a new process, by way of ``file``. Raises: BrokenPlugin."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONHASHSEED": "random"}
    command = [sys.executable, "-P", "-m", __name__, name, str(file)]
    try:
        subprocess.run(command, env=environment, input=b"", capture_output=True, timeout=timeout_s, check=True)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        why = (error.stderr or b"").decode(errors="replace").strip().rpartition("\n")[2] or "it gave no result"
        hint = "keep the class in a module whose import starts nothing"
        raise BrokenPlugin(f"a second process cannot import {name}: {why}", hint=hint) from error
    return dict(json.loads(file.read_bytes()))


if __name__ == "__main__":
    Path(sys.argv[2]).write_text(json.dumps(machine_of(sys.argv[1]).declared_values()), encoding="utf-8")
