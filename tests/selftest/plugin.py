"""Adds the subcommand ``sim`` to the command line, as any plugin would."""

import click

from raftkit_core import hookimpl
from selftest.runner.command import sim


@hookimpl
def raftkit_register_commands(cli: click.Group) -> None:
    cli.add_command(sim)
