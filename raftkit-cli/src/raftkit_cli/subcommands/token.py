"""``raftkit token``: manages access tokens. Nodes read the file of tokens again when it changes, without a restart."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from raftkit_cli.invocation.options import Invocation, SubcommandGroup, pass_invocation

DEFAULT_TOKENS = Path("tokens")

_tokens_option = click.option(
    "--tokens",
    "tokens",
    type=click.Path(path_type=Path, dir_okay=False),
    help=f"The file of hashes that nodes read. [default: as in -c raftkit.toml, else {DEFAULT_TOKENS}]",
)


def _expiry(context: click.Context, parameter: click.Parameter, text: str | None) -> datetime | None:
    from raftkit_core.admin.tokens import parse_expiry

    try:
        expires = None if text is None else parse_expiry(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if expires is not None and expires <= datetime.now(UTC):
        raise click.BadParameter(f"{_shown(expires)} is not in the future")
    return expires


def _shown(expires: datetime) -> str:
    return f"{expires:%Y-%m-%dT%H:%M:%SZ}"


def _rights(role: str, prefixes: Sequence[str], expires: datetime | None) -> dict[str, Any]:
    """The rights of a token as JSON, without the restrictions that it does not have."""
    rights = {"role": role, "prefixes": list(prefixes), "expires": expires and _shown(expires)}
    return {name: value for name, value in rights.items() if value}


@click.group(cls=SubcommandGroup, name="token", no_args_is_help=True)
def token() -> None:
    """Make, list and revoke access tokens.

    \b
    raftkit token new ops --role admin
    raftkit token revoke ops
    """


@token.command("new")
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(["read", "write", "admin", "monitor", "backup"]),
    required=True,
    metavar="ROLE",
    help="What it allows: read, write, admin, monitor or backup.",
)
@click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    help="Allow only keys, locks and methods whose names begin with this, and only its own leases and sessions."
    " Repeatable.",
)
@click.option(
    "--expires", metavar="DATE", callback=_expiry, help="Refuse it from this date or time on; UTC unless it has a zone."
)
@_tokens_option
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Where the token itself goes, readable by you alone. [default: NAME.token]",
)
@click.option("--show", is_flag=True, help="Print the token instead of writing it to a file.")
@pass_invocation
def new(
    invocation: Invocation,
    /,
    name: str,
    role: Any,
    prefixes: tuple[str, ...],
    expires: datetime | None,
    tokens: Path | None,
    out: Path | None,
    show: bool,
) -> None:
    """Make an access token.

    Nodes get only its hash. The token itself is written once, and cannot be shown again.

    \b
    raftkit token new ops --role admin
    raftkit --token-file ops.token status
    raftkit token new app --role write --prefix app/ --expires 2099-01-31
    """
    from raftkit_core.admin.tokens import new_token, write_private
    from raftkit_core.errors import ConfigError

    if show and out is not None:
        raise click.UsageError("--show prints the token, --out writes it: keep one")
    path = _tokens_file(invocation, tokens)
    out = out or Path(f"{name}.token")
    if not show and out.exists():
        raise ConfigError(f"{out} is there already", hint="remove it, or name another file: --out FILE")
    secret = new_token(path, name, role, prefixes=prefixes, expires=expires)
    data: dict[str, Any] = {"name": name, **_rights(role, prefixes, expires), "tokens": str(path)}
    if show:
        data["token"] = secret
    else:
        try:
            write_private(out, secret + "\n", replace=False)
        except OSError as error:
            raise ConfigError(
                f"{out} cannot be written: {error.strerror or error}", hint=f"raftkit token revoke {name}, then again"
            ) from None
        data["token_file"] = str(out)

    def human() -> None:
        if show:
            invocation.out.line(secret)
        else:
            only = f", only for {' and '.join(prefixes)}" if prefixes else ""
            until = f", until {_shown(expires)}" if expires else ""
            invocation.out.line(f"{out}  the token {name}, role {role}{only}{until}")
        invocation.out.note(f"{path} holds its hash: name it on every node as [security] tokens, or as --tokens")

    invocation.out.result("token.new", data, human)


@token.command("list")
@_tokens_option
@pass_invocation
def list_tokens(invocation: Invocation, /, tokens: Path | None) -> None:
    """List the names and rights of the tokens, never their secrets.

    \b
    raftkit token list
    """
    from raftkit_core.admin.tokens import read_tokens

    path = _tokens_file(invocation, tokens)
    known = read_tokens(path).tokens
    entries = [{"name": one.name, **_rights(one.role, one.prefixes, one.expires)} for one in known]

    def human() -> None:
        rows = [["NAME", "ROLE", "PREFIXES", "EXPIRES"]]
        for one in known:
            expires = _shown(one.expires) + (" (expired)" if one.has_expired else "") if one.expires else "-"
            rows.append([one.name, one.role, " ".join(one.prefixes) or "-", expires])
        width = 4 if any(one.prefixes or one.expires for one in known) else 2
        invocation.out.table(rows[0][:width], [row[:width] for row in rows[1:]])

    invocation.out.result("token.list", {"tokens": str(path), "entries": entries}, human)


@token.command("revoke")
@click.argument("name")
@_tokens_option
@pass_invocation
def revoke(invocation: Invocation, /, name: str, tokens: Path | None) -> None:
    """Revoke a token.

    Nodes notice within seconds.

    \b
    raftkit token revoke ops
    """
    from raftkit_core.admin.tokens import revoke_token

    path = _tokens_file(invocation, tokens)
    revoke_token(path, name)
    invocation.out.result(
        "token.revoke",
        {"name": name, "tokens": str(path)},
        lambda: invocation.out.line(f"{name} is revoked; copy {path} to every node"),
    )


def _tokens_file(invocation: Invocation, given: Path | None) -> Path:
    """Return the path of the file of access tokens: ``--tokens``, else ``[security] tokens`` of the selected
    raftkit.toml, else ``./tokens``."""
    from raftkit_cli.invocation.endpoints import DEFAULT_CONFIG_FILE
    from raftkit_core.config_file import load_node_file

    if given is not None:
        return given
    config = invocation.config_path or (DEFAULT_CONFIG_FILE if DEFAULT_CONFIG_FILE.is_file() else None)
    found = None if config is None else load_node_file(config).security.tokens
    return found or DEFAULT_TOKENS
