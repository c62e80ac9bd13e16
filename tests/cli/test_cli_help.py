"""The help of every command: whole summaries, examples that parse, and 80 columns."""

import inspect
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from raftkit_cli.invocation.options import Invocation
from raftkit_cli.main import Root, cli


def _walk(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in Root.lazy if command is cli else command.list_commands(context):
            yield from _walk(command.get_command(context, name), f"{path} {name}")


COMMANDS = dict(_walk(cli, "raftkit"))


def _examples(command: click.Command) -> Iterator[list[str]]:
    """The arguments of each ``raftkit`` in the last paragraph of the help, if that keeps its lines."""
    block = inspect.cleandoc(command.help).rpartition("\n\n")[2]
    for line in block.replace("\\\n", "").splitlines() if block.startswith("\b") else ():
        for typed in re.findall(r"(?:^|until |\| )raftkit ([^|;<>#]*)", line):
            yield shlex.split(typed)


def _parse(words: list[str]) -> str:
    """Parse a command line without running it, and return the name of its command."""
    command, path = cli, "raftkit"
    while isinstance(command, click.Group) and (words or not command.invoke_without_command):
        position = next(at for at, word in enumerate(words) if f"{path} {word}" in COMMANDS)
        command.make_context(path, words[: position + 1], obj=Invocation())
        path, words = f"{path} {words[position]}", words[position + 1 :]
        command = COMMANDS[path]
    command.make_context(path, words, obj=Invocation())
    return path


@pytest.mark.slow
@pytest.mark.parametrize("path", COMMANDS)
@pytest.mark.thorough(keep_one_in=4)
def test_the_help_of_every_command_is_whole_narrow_and_has_right_examples(
    raftkit: Any, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    command = COMMANDS[path]
    monkeypatch.setenv("COLUMNS", "80")
    text = raftkit(*path.split()[1:], "--help", endpoint=None).stdout
    assert [line for line in text.splitlines() if len(line) > 80] == []
    assert not re.search(r"\bx[<>]|<=?x\b| RANGE\b", text)
    assert [each.opts for each in command.params if isinstance(each, click.Option) and not each.help] == []

    if isinstance(command, click.Group):
        listed = text.partition("\nOptions:")[0]
        for name in (other.split()[-1] for other in COMMANDS if other.rpartition(" ")[0] == path):
            summary = inspect.cleandoc(COMMANDS[f"{path} {name}"].help).partition("\n\n")[0]
            assert re.search(rf"^  {name} +{re.escape(summary)}$", listed, re.MULTILINE), summary

    for name in ("history.jsonl", "keys.jsonl", "dist"):
        Path(name).touch()
    shown = [_parse(words) for words in _examples(command)]
    assert any(f"{each} ".startswith(f"{path} ") for each in shown), "there is no example of this command"


def test_a_narrow_terminal_wraps_a_summary_and_does_not_cut_it() -> None:
    text = COMMANDS["raftkit storage"].make_context("storage", ["info"], obj=Invocation(), terminal_width=50).get_help()
    assert "skip Skip the command at INDEX if it crashes every node." in " ".join(text.split())


def test_the_error_for_a_number_out_of_range_names_the_limits(raftkit: Any) -> None:
    assert "26 is not in the range 1<=x<=25" in raftkit.json("local", "up", "--nodes", "26", code=2)["error"]["message"]
