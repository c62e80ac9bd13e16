"""Copies a backup from a pipe or from gzip into a temporary file, because commands read it more than once."""

import gzip
import os
import shutil
import sys
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from io import BufferedReader
from pathlib import Path
from typing import Any

import click

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.output import is_terminal
from raftkit_core.util.compression import compressor_of, gunzipped

_OURS = b"raftkit-"
"""Every format of a backup begins so."""
_START_BYTES = 4096
_ON_DISK = "/var/tmp"
"""Many systems keep /tmp in memory."""


class _Copy(Path):
    """The path of a copy. Messages show the name that the user has given."""

    given = ""

    def __str__(self) -> str:
        return self.given or self.__fspath__()

    def __fspath__(self) -> str:
        return str(super().__str__())


@contextmanager
def as_plain_file(name: str) -> Iterator[Path]:
    """Raises: CliError, UsageError."""
    is_stream = name == "-" or (os.path.exists(name) and not os.path.isfile(name))
    if not is_stream and not _is_gzip(name):
        yield Path(name)
        return
    if name == "-" and is_terminal(sys.stdin):
        raise click.UsageError("- reads the backup from standard input, which needs a pipe or a file")
    shown = "standard input" if name == "-" else name
    parent = temporary_folder()
    with ExitStack() as stack:
        try:
            copy = _Copy(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkit-", dir=parent)), "backup")
            given: Any = stack.enter_context(click.open_file(name, "rb"))
            stack.callback((source := BufferedReader(given)).detach)  # standard input stays open
            with open(copy, "wb") as target:
                unpacked = gunzipped(source)
                if not (start := unpacked.read(_START_BYTES)):
                    raise CliError("STORAGE_CORRUPT", f"{shown} is empty", hint="check the command that writes into it")
                target.write(start)
                if start.startswith(_OURS):  # of any other file, that is enough for the command to say what it is
                    shutil.copyfileobj(unpacked, target)
        except (gzip.BadGzipFile, zlib.error, EOFError) as error:
            message = f"{shown} is cut off or damaged: {error}"
            raise CliError("STORAGE_CORRUPT", message, hint="copy it again, or take another backup") from error
        except OSError as error:
            message = f"cannot copy {shown} to {parent}: {error.strerror or error}; nothing was changed"
            raise CliError("STORAGE", message, hint="set TMPDIR to a folder with room for the backup") from error
        copy.given = shown
        yield copy


def temporary_folder() -> str:
    """The folder for large temporary files. If there is none, only its use fails."""
    with suppress(FileNotFoundError):
        return os.environ.get("TMPDIR") or (_ON_DISK if os.access(_ON_DISK, os.W_OK) else tempfile.gettempdir())
    return _ON_DISK


def _is_gzip(name: str) -> bool:
    with suppress(OSError), open(name, "rb") as file:  # the command itself reports a file that it cannot read
        return compressor_of(file.peek()) == "gzip"
    return False
