"""Finds the first members of a new cluster at seed addresses, for ``raftkit cluster init --discover``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from raftkit_cli.invocation.failures import CliError
from raftkit_core.admin.client import ClusterClient
from raftkit_core.errors import ConfigError, RaftError
from raftkit_core.types.autopilot import DiscoveredNode
from raftkit_core.types.membership import Node

POLL_S = 0.5


async def discover_members(
    client: ClusterClient, seeds: Sequence[str], expected: int, wait_s: float, report: Callable[[str], None]
) -> dict[str, Node]:
    """Wait until every address of ``seeds`` answers, and they belong to exactly ``expected`` nodes.

    Raises: CliError if a node has a trace of a cluster, or after ``wait_s`` seconds; ConfigError.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_s
    reported = None
    while True:
        try:
            found = [each for seed in seeds for each in await client.discover(seed)]
        except RaftError as error:
            if not error.retryable:  # the nodes may still be starting
                raise
            obstacle = error.message
            hint = error.hint if "--cacert" in (error.hint or "") else "start the nodes, or name one of them: -e URL"
        else:
            members = _pristine_members(found)
            errors = [f"{each.address}: {each.error}" for each in found if each.error is not None]
            if len(members) == expected and not errors:
                return members
            names = f" ({', '.join(members)})" if members else ""
            obstacle = "; ".join([f"found {len(members)} of {expected} nodes{names}", *errors])
            hint = "start the missing nodes, or correct --discover and --expect"
        if loop.time() >= deadline:
            raise CliError("TIMEOUT", f"no cluster was begun within {wait_s:g} s: {obstacle}", hint=hint)
        if obstacle != reported:
            report(f"waiting: {obstacle}")
            reported = obstacle
        await asyncio.sleep(POLL_S)


def _pristine_members(found: Sequence[DiscoveredNode]) -> dict[str, Node]:
    """Return the nodes that answered, by id. A node may answer at several addresses. Raises: CliError, ConfigError."""
    if traces := sorted({each.trace for each in found if each.trace is not None}):
        raise CliError(
            "ALREADY_INITIALIZED",
            f"no cluster was begun, because one exists or existed: {'; '.join(traces)}",
            hint="a cluster is begun only once, and further nodes join it; look at it: raftkit status",
        )
    members: dict[str, Node] = {}
    for each in found:
        if each.id is None or each.node is None or each.error is not None:
            continue
        if members.setdefault(each.id, each.node) != each.node:
            raise ConfigError(
                f"two nodes have the id {each.id}: at {members[each.id].peer} and at {each.node.peer}",
                hint="give each node an id of its own",
            )
        if each.node.tags.get("vote") == "never":
            raise ConfigError(
                f"{each.id} has the tag vote=never, but the first members are voters",
                hint="start read replicas after the cluster has begun",
            )
    return dict(sorted(members.items()))
