"""Shell completion for names of nodes, members, keys and methods.

If the cluster does not respond within 1 s, no completions are offered. No function in this module raises.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkit_cli.invocation.options import Invocation

if TYPE_CHECKING:
    from raftkit_core.admin.client import ClusterClient

TIMEOUT_S = 1.0
KEYS_MAX = 100


def local_nodes(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the id of a node of the local cluster."""
    from raftkit_cli.cluster.layout import ClusterFolder, default_dir
    from raftkit_cli.invocation.failures import CliError

    try:
        folder = ClusterFolder.load(Path(ctx.params.get("directory") or default_dir()))
    except CliError, OSError:
        return []
    return [] if folder is None else _beginning([node.id for node in folder.cluster.nodes], incomplete)


def members(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the id of a member of the selected cluster."""

    async def ask(client: ClusterClient) -> list[str]:
        return [member.id for member in (await client.status()).members]

    return _beginning(_asked(ctx, ask), incomplete)


def keys(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Keys that begin with the incomplete word. Those with control characters are left out, because the shell
    would get them changed or split. So are those that would be taken for an option. A shell for which they are not
    quoted gets none."""
    from raftkit_cli.invocation.shells import has_quoting

    async def ask(client: ClusterClient) -> list[str]:
        found = await client.kv_list(incomplete, limit=KEYS_MAX, consistency="stale")
        return [item.key for item in found if item.key.isprintable() and (incomplete or item.key[:1] != "-")]

    return _asked(ctx, ask) if has_quoting.get() else []


def methods(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the name of a method of the cluster's replicated class."""

    async def ask(client: ClusterClient) -> list[str]:
        return [method.name for method in (await client.list_methods()).methods]

    return _beginning(_asked(ctx, ask), incomplete)


def parameters(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete ``NAME=`` for a parameter of the method that the command line names."""

    async def ask(client: ClusterClient) -> list[str]:
        named = (method for method in (await client.list_methods()).methods if method.name == ctx.params.get("method"))
        return [f"{parameter.name}=" for method in named for parameter in method.parameters]

    return _beginning(_asked(ctx, ask), incomplete)


def _asked(ctx: click.Context, ask: Callable[[ClusterClient], Awaitable[list[str]]]) -> list[str]:
    import asyncio

    from raftkit_cli.invocation.endpoints import resolve
    from raftkit_cli.invocation.failures import CliError
    from raftkit_cli.remote.client import make_client, run
    from raftkit_core.errors import RaftError

    invocation = ctx.ensure_object(Invocation)

    async def session() -> list[str]:
        async with (
            asyncio.timeout(TIMEOUT_S),
            make_client(invocation, resolve(invocation), timeout_s=TIMEOUT_S) as client,
        ):
            return await ask(client)

    try:
        return run(session())
    except RaftError, CliError, OSError:  # TimeoutError is an OSError
        return []


def _beginning(names: object, incomplete: str) -> list[str]:
    assert isinstance(names, list | dict), "made here"
    return sorted(name for name in names if name.startswith(incomplete))
