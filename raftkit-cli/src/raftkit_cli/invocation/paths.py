"""The types of parameters that name a file or a folder."""

from typing import Any

import click


class GivenPath(click.Path):
    """Refuses an empty path, which would mean the working folder, and a secret in place of its file."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail("the path is empty; is a variable not set?", param, ctx)
        if not self.dir_okay:  # no option for a secret takes a folder, and a new one may have any name
            from raftkit_core.util.token_secrets import refuse_secret_as_path  # not at the top, to keep --help fast

            refuse_secret_as_path(value, "the option" if param is None else param.opts[-1])
        return super().convert(value, param, ctx)


class BackupPath(GivenPath):
    """A backup to read. It may be compressed with gzip, a pipe, or ``-`` for standard input."""

    def __init__(self) -> None:
        super().__init__(dir_okay=False, allow_dash=True)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        name = super().convert(value, param, ctx)
        if ctx is None or ctx.resilient_parsing or not isinstance(name, str):
            return name
        from raftkit_cli.invocation.spooling import as_plain_file  # not at the top, to keep --help fast

        return ctx.find_root().with_resource(as_plain_file(name))
