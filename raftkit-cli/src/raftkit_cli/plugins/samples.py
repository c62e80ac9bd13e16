"""Reads a file of sample commands for a state machine that raftkit does not know."""

from pathlib import Path
from typing import Any

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_core.util.text_files import read_text

_SAMPLES_HINT = "write one JSON command on each line, as POST /v1/write takes them"


def read_commands(path: Path) -> list[Any]:
    """Return the JSON value of each line that is not blank. Raises: CliError."""
    try:
        lines = read_text(path).split("\n")
    except (OSError, ValueError) as error:
        raise CliError("USAGE", f"{path} cannot be read: {error}", hint=_SAMPLES_HINT) from error
    commands = []
    for number, line in enumerate(lines, 1):
        try:
            commands += [msgspec.json.decode(line)] if line.strip() else []
        except (msgspec.DecodeError, RecursionError) as error:
            raise CliError("USAGE", f"{path}, line {number}: {error}", hint=_SAMPLES_HINT) from error
    if not commands:
        raise CliError("USAGE", f"{path} has no commands", hint=_SAMPLES_HINT)
    return commands
