"""The checks of ``raftkit doctor`` that ask the running nodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from functools import partial

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.remote.client import with_client
from raftkit_cli.remote.cluster_status import collect_status
from raftkit_core.admin.health import ClusterStatus
from raftkit_core.errors import RaftError
from raftkit_core.plugins import DoctorFinding

SHOULD_BE_EQUAL = (
    "heartbeat_interval_ms",
    "election_timeout_min_ms",
    "election_timeout_max_ms",
    "leader_lease_ms",
    "max_clock_drift",
    "single_term_leader",
    "pre_vote",
    "max_entry_bytes",
    "max_request_values",
    "max_request_objects",
    "max_uncommitted_bytes",
    "max_state_bytes",
    "max_leases",
    "on_divergence",
    "feed_bytes",
)
"""If one of these differs, the cluster's behaviour depends on which node leads or is asked."""


def examine_cluster(invocation: Invocation) -> list[DoctorFinding]:
    """A cluster need not run yet, so its absence is a finding only if the command line has named it."""
    seconds = invocation.timeout_s
    try:
        cluster = with_client(invocation, partial(collect_status, per_node_s=seconds / 2), limit_s=2 * seconds)
    except (RaftError, CliError) as error:
        absent = DoctorFinding("warning", f"the nodes' settings were not compared: {error}", hint="see: raftkit status")
        return [absent] if invocation.endpoints or invocation.context else []
    names = sorted(node.id for node in cluster.reachable if node.settings)
    agreed = [DoctorFinding("ok", f"the shared settings are equal on {', '.join(names)}")] if len(names) > 1 else []
    return list(_differences(cluster)) or agreed


def _differences(cluster: ClusterStatus) -> Iterator[DoctorFinding]:
    for key in SHOULD_BE_EQUAL:
        nodes = defaultdict(list)
        for node in sorted(cluster.reachable, key=lambda node: node.id):
            if key in node.settings:
                nodes[node.settings[key]].append(node.id)
        if len(nodes) > 1:
            values = ", ".join(f"{value} on {' '.join(names)}" for value, names in nodes.items())
            hint = "give all nodes one value in [raft], and restart them one at a time"
            yield DoctorFinding("warning", f"{key} differs: {values}", hint=hint)
