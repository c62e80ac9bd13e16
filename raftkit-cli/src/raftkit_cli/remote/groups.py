"""Finds the groups at a cluster's addresses, and runs the work of a command for each of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar

from raftkit_cli.invocation.endpoints import resolve
from raftkit_cli.invocation.exit_codes import exit_code_of
from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.remote.client import GRACE_S, make_client, run, with_client
from raftkit_core.admin.client import ClusterClient
from raftkit_core.errors import RaftError
from raftkit_core.util.groups import advice_for

T = TypeVar("T")

AT_ONCE = 32
"""How many groups are asked at a time."""


class Groups(NamedTuple):
    names: list[str]
    addresses: list[str]
    """The members' addresses, at which a group is found that the endpoints have not opened."""
    silent: list[str]
    """The addresses that did not list their groups."""


async def find_groups(invocation: Invocation, client: ClusterClient, *, always: bool = False) -> Groups | None:
    """Ask all members for their groups, because one that is starting has not opened all. Returns None if the node
    cannot tell; and, without ``always``, if the command names a group or the address is not shared."""
    first = await client.list_groups() if always or resolve(invocation).group is None else None
    if first is None or not (always or first.is_shared):
        return None
    client.remember(first.addresses)  # a context saves them

    async def ask(address: str) -> list[str]:
        with suppress(RaftError, TimeoutError):
            async with asyncio.timeout(GRACE_S):
                if (found := await client.list_groups(address)) is not None:
                    return found.groups
        return []

    others = await asyncio.gather(*map(ask, first.addresses))
    silent = [address for address, names in zip(first.addresses, others, strict=True) if not names]
    return Groups(sorted(set(first.groups).union(*others)), first.addresses, silent)


async def each_group(
    invocation: Invocation,
    groups: Groups,
    work: Callable[[ClusterClient], Awaitable[T]],
    limit_s: float,
    at_once: int = AT_ONCE,
) -> dict[str, T | RaftError | CliError]:
    """Run ``work`` with a client of each group, for at most ``limit_s`` each. Returns each one's result or error."""
    slots = asyncio.Semaphore(at_once)

    async def one(group: str) -> T | RaftError | CliError:
        target = resolve(invocation)
        target.group = group
        try:
            async with slots, make_client(invocation, target) as client, asyncio.timeout(limit_s + GRACE_S):
                client.remember([*groups.addresses, *(target.members or ())])
                return await work(client)
        except TimeoutError:
            return CliError("TIMEOUT", f"no answer within {limit_s + GRACE_S:g} s")
        except (RaftError, CliError) as error:
            return error

    return dict(zip(groups.names, await asyncio.gather(*map(one, groups.names)), strict=True))


def with_groups(
    invocation: Invocation, work: Callable[[ClusterClient], Awaitable[T]], limit_s: float
) -> T | dict[str, T | RaftError | CliError]:
    """As ``with_client``; but as :func:`each_group` if the address is shared and the command names no group."""

    async def first(client: ClusterClient) -> Groups | T:
        return await find_groups(invocation, client) or await work(client)

    found = with_client(invocation, first, limit_s=limit_s)
    return run(each_group(invocation, found, work, limit_s)) if isinstance(found, Groups) else found


def raise_failures(results: Mapping[str, object], data: Any) -> None:
    """Raise one error for all groups whose result is one. An outage decides its code before a lesser trouble."""
    failed = {group: each for group, each in results.items() if isinstance(each, RaftError | CliError)}
    if failed:
        worst = min(failed, key=lambda group: exit_code_of(failed[group].code))
        message = "; ".join(f"group {group}: {error.message}" for group, error in failed.items())
        hint = advice_for(worst, failed[worst].hint or "raftkit status")
        raise CliError(failed[worst].code, message, hint=hint, data=data)
