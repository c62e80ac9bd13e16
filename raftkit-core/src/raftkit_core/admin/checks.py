"""``admin.health``, which ``raftkit health`` calls too."""

import asyncio
from collections.abc import Sequence
from functools import partial

from raftkit_core.admin.collect import PER_NODE_S, collect_status
from raftkit_core.admin.health import ClusterStatus, Health, backup_warnings, class_warnings, verdict, why_not_stop
from raftkit_core.admin.member_address import Nodes
from raftkit_core.errors import NotFound, RaftError
from raftkit_core.types.text import plain
from raftkit_core.util.groups import advice_for


async def check_health(
    client: Nodes,
    endpoints: Sequence[str],
    can_stop: str | None = None,
    per_node_s: float = PER_NODE_S,
    *,
    is_small: bool = False,
) -> Health:
    """See ``ClusterAdmin.health``, and ``why_not_stop`` for ``is_small``."""
    collect = partial(collect_status, client, per_node_s=per_node_s, endpoints=endpoints)
    can_stop = plain(can_stop)
    cluster = await collect()
    if can_stop is None:
        state, sentence = verdict(cluster)
        warnings = await _dangers(client, cluster, per_node_s)
        return Health(state == "healthy", state, f"{state}: {sentence}", warnings, cluster)
    if cluster.members and all(member.id != can_stop for member in cluster.members):
        raise NotFound(f"{can_stop} is not a member", hint="raftkit member list", reason="unknown_node")
    # A disk that has just begun to hang is not a flaw yet. So the others must also apply what is committed now.
    committed = max(node.committed or 0 for node in cluster.reachable)
    end = asyncio.get_running_loop().time() + per_node_s
    why_not = partial(why_not_stop, is_small=is_small)
    while why_not(cluster, can_stop) is None and why_not(cluster, can_stop, committed) is not None:
        if asyncio.get_running_loop().time() > end:
            break
        await asyncio.sleep(0.1)
        cluster = await collect()
    state, sentence = verdict(cluster)
    reason = sentence if state in ("not initialized", "split") else why_not(cluster, can_stop, committed)
    message = f"{can_stop} may be stopped" if reason is None else f"{can_stop} must not be stopped now: {reason}"
    return Health(reason is None, state, message, [], cluster)


async def _dangers(client: Nodes, cluster: ClusterStatus, timeout_s: float) -> list[str]:
    """Return a sentence for each certificate and token that expires soon or has expired, for tokens that differ
    between nodes, for the troubles of a replicated class and of backups, and for each refused node that may be a
    missing voter."""
    found = [f"{node.id}'s {each}: renew it" for node in cluster.reachable for each in node.expiring_certificates]
    found += [f"{node_id} cannot be asked: {cluster.errors[node_id]}" for node_id in _unasked(cluster)]
    found += [f"{node.id} {each}" for node in cluster.reachable for each in node.reload_errors]
    tokens = {each for node in cluster.reachable for each in node.expiring_tokens}
    found += [f"the token {each}: rotate or revoke it" for each in sorted(tokens)]
    if len(cluster.token_groups) > 1:
        groups = " and ".join("+".join(group) for group in cluster.token_groups)
        found.append(f"the access tokens differ between {groups}: copy the tokens file to every node, or the secrets")
    found += [advice_for(cluster.asked.group, each) for each in class_warnings(cluster)]
    found += backup_warnings(cluster)
    return found + await _missing_voters(client, cluster, timeout_s)


def _unasked(cluster: ClusterStatus) -> list[str]:
    """Members whose open connections work, although their certificate or this command's token is refused."""
    return [node_id for node_id in cluster.errors if node_id in cluster.refusing]


async def _missing_voters(client: Nodes, cluster: ClusterStatus, timeout_s: float) -> list[str]:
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
