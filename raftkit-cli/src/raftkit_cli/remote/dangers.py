"""Finds dangers that leave a cluster healthy today, for the warnings of ``raftkit health``."""

from __future__ import annotations

import asyncio

from raftkit_core.admin.client import ClusterClient
from raftkit_core.admin.health import ClusterStatus, class_warnings
from raftkit_core.errors import RaftError
from raftkit_core.util.groups import advice_for


async def find_dangers(client: ClusterClient, cluster: ClusterStatus, timeout_s: float) -> list[str]:
    """Return a sentence for each certificate and token that expires soon or has expired, for tokens that differ
    between nodes, for the troubles of a replicated class, and for each refused node that may be a missing voter."""
    found = [f"{node.id}'s {each}: renew it" for node in cluster.reachable for each in node.expiring_certificates]
    found += [f"{node_id} cannot be asked: {cluster.errors[node_id]}" for node_id in _unasked(cluster)]
    found += [f"{node.id} {each}" for node in cluster.reachable for each in node.reload_errors]
    tokens = {each for node in cluster.reachable for each in node.expiring_tokens}
    found += [f"the token {each}: rotate or revoke it" for each in sorted(tokens)]
    if len(cluster.token_groups) > 1:
        groups = " and ".join("+".join(group) for group in cluster.token_groups)
        found.append(f"the access tokens differ between {groups}: copy the tokens file to every node, or the secrets")
    found += [advice_for(cluster.asked.group, each) for each in class_warnings(cluster)]
    return found + await _missing_voters(client, cluster, timeout_s)


def _unasked(cluster: ClusterStatus) -> list[str]:
    """Members whose open connections work, although their certificate or this command's token is refused."""
    return [node_id for node_id in cluster.errors if node_id in cluster.refusing]


async def _missing_voters(client: ClusterClient, cluster: ClusterStatus, timeout_s: float) -> list[str]:
    autopilot, voters = cluster.autopilot, sum(member.voter for member in cluster.members)
    if cluster.leader is None:
        return []
    if autopilot is None:  # a status has the applicants only while autopilot is on
        try:
            async with asyncio.timeout(timeout_s):
                autopilot = await client.autopilot_status()
        except RaftError, TimeoutError:  # the verdict names that trouble
            return []
    if autopilot.policy is not None and voters >= autopilot.policy.voters:
        return []
    size = f"the cluster has {voters} {'voter' if voters == 1 else 'voters'}"
    return [f"{size}, and refuses {each.id}: {each.refusal}" for each in autopilot.applicants if each.refusal]
