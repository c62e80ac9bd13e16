"""Asks one node for the members of the cluster, then all members for their status."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from raftkit_core.admin.health import ClusterStatus
from raftkit_core.admin.member_address import Anonymous, MemberAddress, Nodes, is_about_ca
from raftkit_core.admin.status import MemberStatus, NodeStatus, OtherCluster
from raftkit_core.errors import AccessDenied, ConfigError, RaftError, Unreachable

PER_NODE_S = 2.0
"""Default timeout in seconds for the status of one member."""


async def collect_status(
    client: Nodes,
    *,
    per_node_s: float,
    digest: bool = False,
    endpoints: Sequence[str] = (),
    anonymous: Anonymous | None = None,
) -> ClusterStatus:
    """Collect the status of every node.

    Asks one endpoint first, and then every member that this node or the leader lists. The other ``endpoints`` are asked
    too, because the first node may have been removed long ago, or may belong to a second cluster.

    Raises: Unreachable when no endpoint answers.
    """
    asked = await client.status()
    answers: dict[str, NodeStatus | None] = {asked.id: asked}
    errors: dict[str, str] = {}
    refusing: set[str] = set()
    cluster = ClusterStatus(asked, answers, errors, refusing)

    async def ask_members() -> None:
        missing = [member for member in cluster.members if member.id not in answers]
        await asyncio.gather(*(_ask(client, member, cluster, refusing, per_node_s=per_node_s) for member in missing))

    known = {member.node.client_address for member in asked.members}
    further = [each for each in endpoints if each not in known] if len(endpoints) > 1 else []
    found, _ = await asyncio.gather(
        asyncio.gather(*(status_at(client, each, per_node_s) for each in further)), ask_members()
    )
    for answer in filter(None, found):
        if _is_outsider(answer, asked):
            cluster.outsiders.append(answer)
        elif answer.cluster_id == asked.cluster_id is not None and answers.get(answer.id) is None:
            answers[answer.id] = answer
            errors.pop(answer.id, None)
    await ask_members()  # ask the members that the leader lists but the first node did not
    order = {member.id: position for position, member in enumerate(cluster.members)}
    cluster.answers = dict(sorted(answers.items(), key=lambda item: (order.get(item[0], len(order)), item[0])))
    if digest:
        await asyncio.gather(*(_add_digest(client, cluster, status, anonymous) for status in cluster.reachable))
    return cluster


async def _add_digest(client: Nodes, cluster: ClusterStatus, status: NodeStatus, anonymous: Anonymous | None) -> None:
    """Ask a node that is known to answer again. That may take the client's whole timeout."""
    address = next((each.node.client_address for each in cluster.members if each.id == status.id), None)
    try:
        if status is cluster.asked or address is None:
            found = await client.status(digest=True)
        else:
            found = await MemberAddress(client, address, status.group, anonymous).status(digest=True)
        if found.id != status.id and address is not None:  # a load balancer
            found = await MemberAddress(client, address, status.group, anonymous).status(digest=True)
    except AccessDenied:
        raise
    except RaftError as error:
        found = replace(status, digest_error=error.message)
    if (found.id, found.cluster_id) != (status.id, status.cluster_id):
        found = replace(status, digest_error=f"{found.id} of cluster {found.cluster_id} has answered in its place")
    elif found.digest is None and found.digest_error is None:
        found = replace(found, digest_error="its state machine has none, or needs over 10 s, the limit of its release")
    cluster.answers[status.id] = found


async def status_at(client: Nodes, address: str, seconds: float) -> NodeStatus | None:
    with suppress(RaftError, TimeoutError):
        async with asyncio.timeout(seconds):
            return await client.status_of(address)
    return None


async def find_outsiders(client: Nodes, asked: NodeStatus, endpoints: Sequence[str]) -> list[OtherCluster]:
    """The nodes at ``endpoints`` that belong to another cluster with the name of ``asked``."""
    found = await asyncio.gather(*(status_at(client, each, PER_NODE_S) for each in endpoints if len(endpoints) > 1))
    return [
        OtherCluster(node=each.id, cluster_id=each.cluster_id or "")
        for each in found
        if each and _is_outsider(each, asked)
    ]


def _is_outsider(answer: NodeStatus, asked: NodeStatus) -> bool:
    """Whether the two statuses come from different clusters that have the same name."""
    return answer.cluster == asked.cluster and is_foreign(answer, asked)


def is_foreign(answer: NodeStatus, asked: NodeStatus) -> bool:
    ids = (answer.cluster_id, asked.cluster_id)
    return None not in ids and ids[0] != ids[1]


async def _ask(
    client: Nodes,
    member: MemberStatus,
    cluster: ClusterStatus,
    refusing: set[str],
    *,
    per_node_s: float,
) -> None:
    answers, errors = cluster.answers, cluster.errors
    answers[member.id] = None
    try:
        async with asyncio.timeout(per_node_s):
            answer = await _status_of(client, member)
    except RaftError as error:
        errors[member.id] = error.message
        # The node is running, but it rejects our credentials or we do not trust its certificate.
        if isinstance(error, AccessDenied) or is_about_ca(error.hint):
            refusing.add(member.id)
    except TimeoutError:
        errors[member.id] = f"no answer within {per_node_s:g} s"
    else:
        if is_foreign(answer, cluster.asked):
            cluster.outsiders.extend([answer] if _is_outsider(answer, cluster.asked) else [])
            errors[member.id] = f"{member.node.client_address} belongs to cluster {answer.cluster_id}"
        elif answer.id == member.id:
            answers[member.id] = answer
        else:
            errors[member.id] = f"{member.node.client_address} answers as {answer.id}"


async def _status_of(client: Nodes, member: MemberStatus) -> NodeStatus:
    """Behind a proxy with TLS, a member's own address may have none. Another node then asks it."""
    try:
        return await client.status_of(member.node.client_address)
    except ConfigError as error:
        if error.reason != "no_tls":
            raise
    report = next((each for each in await client.survey() if each.id == member.id), None)
    if report is None or report.status is None:
        raise Unreachable(f"{member.id} does not answer the other nodes", outcome="not_applied")
    return report.status
