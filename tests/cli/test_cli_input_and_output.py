"""Oversized input is refused with a message that names the limit. Operating system errors are not reported as bugs."""

import errno
import itertools
import os
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkit_cli.cluster.layout import STATE_FILE
from raftkit_cli.invocation.failures import failure_of
from raftkit_cli.invocation.words import split_words
from raftkit_core.types.ids import MAX_ENTRY_BYTES


@pytest.mark.parametrize(
    ("file", "command", "told"),
    [
        ("big", "config check big", "limit of 4MiB"),
        ("big", "-c big node run", "limit of 4MiB"),
        ("big", "-e fake://n1 --token-file big status", "limit of 4MiB"),
        ("big", "-e https://127.0.0.1:1 --cacert big status", "limit of 4MiB"),
        ("big", "token list --tokens big", "limit of 1MiB"),
        ("big", "token new app --role read --tokens big", "limit of 1MiB"),
        ("big", "certs show big", "big cannot be read"),
        ("big", "check history big", "limit of 1GiB"),
        ("big", "snapshot inspect big", "big"),
        ("big", "storage restore big --id n1 --yes", "not a raftkit backup"),
        (f"here/{STATE_FILE}", "local ps --dir here", "limit of 4MiB"),
    ],
)
def test_a_huge_file_is_refused(raftkit: Any, file: str, command: str, told: str) -> None:
    Path(file).parent.mkdir(exist_ok=True)
    with Path(file).open("wb") as big:
        big.truncate(2**31)
    result = raftkit(*command.split(), endpoint=None)
    assert result.exit_code > 1
    assert told in result.stderr


@pytest.mark.parametrize("command", ["kv put k -", "kv cas k old -", "kv transaction -"])
def test_standard_input_larger_than_any_entry_is_refused(raftkit: Any, command: str) -> None:
    error = raftkit.json(*command.split(), stdin=bytes(MAX_ENTRY_BYTES + 1), code=2)["error"]
    assert (error["code"], error["outcome"]) == ("REQUEST_TOO_LARGE", "not_applied")
    assert "limit of 16MiB" in error["message"]
    assert not raftkit.cluster.keys


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_transaction_is_read_as_editors_save_it(raftkit: Any, encoding: str) -> None:
    raftkit.json("kv", "transaction", "-", stdin="put city Zürich\r\nput zip 8001\r\n".encode(encoding))
    (commands,) = (given for name, given in raftkit.cluster.calls if name == "kv_transaction")
    assert [(each.key, each.value.decode()) for each in commands] == [("city", "Zürich"), ("zip", "8001")]


def test_a_transaction_keeps_a_carriage_return_in_a_quoted_value(raftkit: Any) -> None:
    raftkit.json("kv", "transaction", "-", stdin=b"put a '1\r2'\r\nput b 'ok\r'\n")
    (commands,) = (given for name, given in raftkit.cluster.calls if name == "kv_transaction")
    assert [each.value for each in commands] == [b"1\r2", b"ok\r"]


def test_a_transaction_in_another_encoding_is_refused(raftkit: Any) -> None:
    error = raftkit.json("kv", "transaction", "-", stdin="put city Zürich".encode("latin-1"), code=2)["error"]
    assert "line 1 is not UTF-8" in error["message"]


def test_too_many_commands_are_refused_before_they_are_parsed(raftkit: Any) -> None:
    error = raftkit.json("kv", "transaction", "-", stdin="nonsense\n" * 129, code=2)["error"]
    assert "129 commands, 1 to 128 are allowed" in error["message"]


@pytest.mark.slow
def test_words_are_split_as_by_shlex() -> None:
    def outcome(split: Callable[[str], list[str]], line: str) -> list[str] | None:
        try:
            return split(line)
        except ValueError:
            return None

    for length in range(6):
        for line in map("".join, itertools.product("a '\"\\\n", repeat=length)):
            assert outcome(split_words, line) == outcome(shlex.split, line), line


@pytest.mark.parametrize(
    ("error", "code", "hint"),
    [
        (OSError(errno.ENOSPC, "No space left on device"), "SYSTEM", "free space"),
        (OSError(errno.ENOSPC, "No space left on device", "backup"), "CONFIG", "free space"),
        (OSError(errno.EMFILE, "Too many open files"), "SYSTEM", "ulimit -n"),
        (OSError(errno.EBADF, "Bad file descriptor", 1), "SYSTEM", "the output"),
        (MemoryError(), "SYSTEM", "more memory"),
    ],
)
def test_an_error_of_the_system_has_a_remedy(error: Exception, code: str, hint: str) -> None:
    failure = failure_of(error)
    assert failure.code == code
    assert hint in str(failure.hint)


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_output_to_a_full_disk_is_reported_once_on_standard_error() -> None:
    with Path("/dev/full").open("wb") as full:
        command = [sys.executable, "-m", "raftkit_cli", "version", "--json"]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, timeout=120, check=False)
    assert done.returncode == failure_of(OSError(errno.ENOSPC, "")).exit_code
    assert done.stderr.count("No space left on device") == 1
    assert "[SYSTEM]" in done.stderr


@pytest.mark.slow
@pytest.mark.skipif(os.name != "posix", reason="needs a shell")
def test_closed_standard_streams_are_no_error() -> None:
    command = f"{shlex.quote(sys.executable)} -m raftkit_cli version <&- >&-"
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
