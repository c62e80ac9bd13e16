"""``raftkit health``: the verdict of ``raftkit status`` as an exit status, for cron and probes."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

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
@pass_invocation
def health(invocation: Invocation, only_node: bool) -> None:
    """Whether the cluster is healthy, as an exit status.

    \b
    0  healthy; with --node: it serves
    4  no leader, no quorum, or no response
    5  it works, but something is wrong: a node is missing or cut off, its state differs, or two clusters have one name

    What is wrong goes to standard error, so that cron sends mail only then: raftkit health >/dev/null
    """
    if only_node:
        _show_node(invocation)
        return
    from raftkit_cli.remote.cluster_status import as_data, collect_status
    from raftkit_core.admin.health import next_step

    per_node_s = min(2.0, invocation.timeout_s)

    async def fetch(client: ClusterClient) -> ClusterStatus:
        return await collect_status(client, per_node_s=per_node_s, endpoints=resolve(invocation).endpoints)

    cluster = with_client(invocation, fetch, limit_s=invocation.timeout_s + 2 * per_node_s)
    data = {key: value for key, value in as_data(cluster).items() if key != "nodes"}
    state, sentence = data["state"], data["verdict"]
    if state in _CODES:
        raise CliError(_CODES[state], f"{state}: {sentence}", hint=next_step(cluster) or "raftkit status", data=data)
    invocation.out.result("health", data, lambda: invocation.out.line(f"{state}: {sentence}"))


def _show_node(invocation: Invocation) -> None:
    endpoints = resolve(invocation).endpoints
    if len(endpoints) != 1:
        raise click.UsageError("--node is about one node; name it: -e URL")

    async def ask(client: ClusterClient) -> str:
        return await client.check_ready(endpoints[0])

    node = with_client(invocation, ask)
    invocation.out.result("health", {"node": node, "ready": True}, lambda: invocation.out.line(f"{node} is ready"))
