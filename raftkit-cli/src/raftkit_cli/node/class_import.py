"""Imports a replicated class, in this process and in a second one, which runs this module."""

import json
import os
import re
import subprocess
import sys
from contextlib import redirect_stdout
from datetime import UTC, datetime, timedelta
from pathlib import Path

from raftkit_cli.invocation.failures import CliError
from raftkit_core.errors import BrokenPlugin
from raftkit_core.plugins.importing import imported
from raftkit_core.plugins.url import AdapterUrl
from raftkit_core.replicated.base import Replicated
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.util.shell_words import shell_word


def machine_of(name: str) -> ReplicatedMachine:
    """Make a state machine of the class ``module:Class``. Raises: BadAdapterUrl, BrokenPlugin, CliError."""
    if not re.fullmatch(r"(import:)?[\w.]+(?<!\.py):[\w.]+", name):
        raise CliError("USAGE", f"{name} is not MODULE:CLASS", hint="for Shop in app/shop.py, write app.shop:Shop")
    if (folder := str(Path.cwd())) not in sys.path:
        sys.path.append(folder)
    earlier = set(sys.modules)
    with redirect_stdout(sys.stderr):
        found = imported(AdapterUrl.parse(f"import:{name.removeprefix('import:')}"))
    if Replicated not in getattr(found, "__mro__", ())[1:]:
        raise BrokenPlugin(f"{name} is not a replicated class", hint="name a subclass of raftkit_core.Replicated")
    _refuse_hidden_files({found.__module__, *(sys.modules.keys() - earlier)})
    return machine_type(found)()


def _refuse_hidden_files(modules: set[str]) -> None:
    """Raises: CliError if one of the imported ``modules`` differs from its namesake in the user's project."""
    here = Path.cwd()
    project = next((each for each in (here, *here.parents) if (each / "pyproject.toml").is_file()), here)
    folders = dict.fromkeys((here, here / "src", project, project / "src"))
    for name in sorted(modules):
        file = getattr(sys.modules.get(name), "__file__", None)
        if not isinstance(file, str) or name.partition(".")[0] in sys.stdlib_module_names:
            continue
        stem = name.replace(".", "/")
        paths = [(folder, folder / f"{stem}{end}") for folder in folders for end in (".py", "/__init__.py")]
        namesakes = [(folder, path) for folder, path in paths if path.is_file()]
        if namesakes and not any(_have_same_lines(path, Path(file)) for _, path in namesakes):
            folder, path = namesakes[0]
            raise CliError(
                "USAGE",
                f"Python imports {file}, which differs from {path}; nothing was checked",
                hint=f"to check this project's code, write PYTHONPATH={shell_word(folder)} before the command;"
                " to check the other, run it outside the project",
            )


def _have_same_lines(one: Path, other: Path) -> bool:
    return other.is_file() and one.read_bytes().splitlines() == other.read_bytes().splitlines()


def _zone_with_another_date() -> str:
    """Return a value for ``TZ``. The two zones are 26 hours apart, so at most one of them has the local date."""
    now = datetime.now(UTC)
    return "WEST+12" if (now + timedelta(hours=14)).date() == now.astimezone().date() else "EAST-14"


def values_in_another_process(name: str, file: Path, timeout_s: float) -> dict[str, int]:
    """Return the ``declared_values`` of the class in a new process, by way of ``file``. Raises: BrokenPlugin."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONHASHSEED": "random"}
    environment["TZ"] = _zone_with_another_date()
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
