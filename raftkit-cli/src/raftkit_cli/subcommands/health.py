"""``raftkit health``: the verdict of ``raftkit status`` as an exit status, for cron and probes."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import click

from raftkit_cli.completion import members
from raftkit_cli.invocation.endpoints import resolve
from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation, Subcommand, pass_invocation
from raftkit_cli.remote.client import with_client

if TYPE_CHECKING:
    from raftkit_core.admin.client import ClusterClient
    from raftkit_core.admin.health import ClusterStatus

_CODES = {
    "degraded": "DEGRADED",
    "diverged": "DIVERGED",
    "split": "SPLIT",
    "no quorum": "NO_QUORUM",
    "no leader": "NO_LEADER",
    "not initialized": "NO_LEADER",
}
"""The error code with which this command fails for each unhealthy cluster state."""


@click.command(cls=Subcommand, name="health")
@click.option(
    "--node", "only_node", is_flag=True, help="Only the node at -e: can it serve a request now? Needs no token."
)
@click.option(
    "--can-stop",
    metavar="ID",
    multiple=True,  # to refuse a second one; otherwise the answer would silently be about the last
    shell_complete=members,
    help="Would a majority of sound voters remain without this node?",
)
@pass_invocation
def health(invocation: Invocation, only_node: bool, can_stop: tuple[str, ...]) -> None:
    """Report by the exit status whether the cluster is healthy.

    \b
    0  healthy; with --node: it serves; with --can-stop: it may be stopped
    4  no leader, no quorum, or no response
    5  it works, but something is wrong: a node is missing or cut off,
       its state differs, or two clusters have one name

    What is wrong goes to standard error. Warnings go there too, and leave the exit status as it is: a certificate
    or a token expires soon or has expired, the nodes' tokens differ, or nodes ask in vain to join.

    \b
    raftkit health >/dev/null   # cron sends mail only if something is wrong
    until raftkit health --can-stop n1; do sleep 1; done   # before a restart
    """
    if can_stop:
        if only_node:
            raise click.UsageError("give --node or --can-stop, not both")
        if len(can_stop) > 1:
            raise click.UsageError("--can-stop is about one node: stop that one, then ask about the next")
        _show_can_stop(invocation, can_stop[0])
        return
    if only_node:
        _show_node(invocation)
        return
    from raftkit_cli.cluster.hints import hint_for
    from raftkit_cli.remote.cluster_status import as_data, collect_status
    from raftkit_cli.remote.dangers import find_dangers

    per_node_s = min(2.0, invocation.timeout_s)

    async def fetch(client: ClusterClient) -> tuple[ClusterStatus, list[str]]:
        cluster = await collect_status(client, per_node_s=per_node_s, endpoints=resolve(invocation).endpoints)
        return cluster, await find_dangers(client, cluster, per_node_s)

    cluster, warnings = with_client(invocation, fetch, limit_s=invocation.timeout_s + 3 * per_node_s)
    for warning in warnings:
        invocation.out.warn(warning)
    data = {key: value for key, value in as_data(cluster).items() if key != "nodes"} | {"warnings": warnings}
    state, sentence = data["state"], data["verdict"]
    if state in _CODES:
        hint = hint_for(cluster, resolve(invocation).local_dir) or "raftkit status"
        raise CliError(_CODES[state], f"{state}: {sentence}", hint=hint, data=data)
    invocation.out.result("health", data, lambda: invocation.out.line(f"{state}: {sentence}"))


def _show_can_stop(invocation: Invocation, node_id: str) -> None:
    import asyncio

    from raftkit_cli.remote.cluster_status import collect_status
    from raftkit_core.admin.health import verdict, why_not_stop

    per_node_s = min(2.0, invocation.timeout_s)

    async def judge(client: ClusterClient) -> tuple[str, str | None]:
        collect = partial(collect_status, client, per_node_s=per_node_s, endpoints=resolve(invocation).endpoints)
        cluster = await collect()
        if cluster.members and all(member.id != node_id for member in cluster.members):
            raise CliError("UNKNOWN_NODE", f"{node_id} is not a member", hint="raftkit member list")
        # A disk that has just begun to hang is no flaw yet. So the others must also apply what is committed now.
        committed = max(node.committed or 0 for node in cluster.reachable)
        end = asyncio.get_running_loop().time() + per_node_s
        while why_not_stop(cluster, node_id) is None and why_not_stop(cluster, node_id, committed) is not None:
            if asyncio.get_running_loop().time() > end:
                break
            await asyncio.sleep(0.1)
            cluster = await collect()
        state, sentence = verdict(cluster)
        return state, sentence if state in ("not initialized", "split") else why_not_stop(cluster, node_id, committed)

    state, reason = with_client(invocation, judge, limit_s=2 * invocation.timeout_s + 5 * per_node_s)
    data = {"node": node_id, "can_stop": reason is None}
    if reason is not None:
        message = f"{node_id} must not be stopped now: {reason}"
        raise CliError(_CODES.get(state, "DEGRADED"), message, hint="wait, or see: raftkit status", data=data)
    invocation.out.result("health", data, lambda: invocation.out.line(f"{node_id} may be stopped"))


def _show_node(invocation: Invocation) -> None:
    endpoints = resolve(invocation).endpoints
    if len(endpoints) != 1:
        raise click.UsageError("--node is about one node; name it: -e URL")

    async def ask(client: ClusterClient) -> str:
        return await client.check_ready(endpoints[0])

    node = with_client(invocation, ask)
    invocation.out.result("health", {"node": node, "ready": True}, lambda: invocation.out.line(f"{node} is ready"))
