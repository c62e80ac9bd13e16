"""Writes the reference of the ``raftkit`` command for ``docs/reference/cli.md``."""

import inspect
from collections.abc import Iterator

import click

from raftkit_cli.main import Root, cli


def commands(
    command: click.Command = cli, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], click.Command, click.Context]]:
    """Every command of the tree, parents first, by its path below ``raftkit``."""
    # Use the command's own context settings. click caches the help option on first use, so other settings would remove
    # -h for the rest of the process.
    context = click.Context(command, info_name=" ".join(("raftkit", *path)), **command.context_settings)
    yield path, command, context
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None, name
            yield from commands(child, (*path, name))


def render() -> str:
    lines: list[str] = []
    for path, command, context in commands():
        title = " ".join(("raftkit", *path))
        usage = " ".join(command.collect_usage_pieces(context))
        lines += ["#" * (2 if len(path) < 2 else 3) + f" {title}", "", f"`{title} {usage}`".rstrip(), ""]
        if command.help:
            lines += [_paragraphs(command.help), ""]
        if command is cli:
            lines += [_overview(), ""]
        options = [param for param in command.get_params(context) if isinstance(param, click.Option)]
        records = [record for option in options if (record := option.get_help_record(context))]
        records = [(names, text) for names, text in records if not names.endswith("--help")]
        if records:
            lines += ["| option | |", "|---|---|"]
            lines += [f"| `{cell(names)}` | {cell(text)} |" for names, text in records]
            lines.append("")
    return "\n".join(lines)


def _overview() -> str:
    """The commands under the headings of the help, with links to their sections."""
    rows = [
        f"| {title} | {', '.join(f'[{name}](#raftkit-{name})' for name in names)} |"
        for title, names in Root.sections.items()
    ]
    return "\n".join(["| purpose | commands |", "|---|---|", *rows])


def _paragraphs(text: str) -> str:
    """Help as Markdown: a paragraph under click's ``\\b`` keeps its lines."""
    shown = []
    for paragraph in inspect.cleandoc(text).replace("\f", "").split("\n\n"):
        stripped = paragraph.strip()
        if stripped.startswith("\b"):
            shown.append(f"```{stripped[1:]}\n```")
        else:
            shown.append(" ".join(stripped.split()))
    return "\n\n".join(shown)


def cell(text: str) -> str:
    """``text`` as a cell of a Markdown table."""
    return " ".join(text.split()).replace("|", "\\|")
