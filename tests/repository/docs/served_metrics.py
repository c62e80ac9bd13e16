"""Collects every metric that a node with a peer serves, and renders the table of metrics for the docs."""

from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from raftkit_core.admin.status import MemberStatus, NodeStatus, PeerStatus, StorageStatus
from raftkit_core.runtime.overload import QueueCounts
from raftkit_core.runtime.stats import NodeStats
from raftkit_core.types.autopilot import AutopilotPolicy, AutopilotStatus
from raftkit_core.types.membership import Node
from raftkit_core.types.metrics import MethodStats, NodeCounters
from raftkit_core.types.soundness import Vitals
from raftkit_http.api.metrics import ApiMetrics, Measured


def full_metrics() -> ApiMetrics:
    """Return the metrics of a node that has a value for each."""
    figures = NodeStats()
    figures.slow_commands["add"] = 1
    figures.called("append_entries", "n2", 0.01, True)
    figures.called("append_entries", "n2", 0.01, False)
    metrics = ApiMetrics()
    metrics.request("/v1/kv", 200)
    metrics.calls.add(("POST /v1/write", "ok", "app"), 1)
    metrics.proposal(0.01)
    metrics.proposal_failed("NO_QUORUM")
    metrics.watch_certificates(lambda: {"node": 1.0})
    status = NodeStatus(
        id="n1",
        cluster="demo",
        cluster_id="c" * 32,
        code="3fa9c2d1",
        last_log_index=9,
        committed=9,
        applied=9,
        snapshot=3,
        purged=2,
        millis_since_quorum_ack=1,
        millis_since_leader_contact=1,
        storage=StorageStatus(adapter="sqlite"),
        members=[MemberStatus(id="n2", node=Node("http://n2:7401"), voter=True)],
        replication={"n2": PeerStatus(matching=9, last_contact_ms=4)},
        vitals=Vitals(leader_fault="closed", faulty_leader="n2"),
        methods=[MethodStats(name="add", kind="command")],
        autopilot=AutopilotStatus(leader="n1", policy=AutopilotPolicy()),
    )
    metrics.update(status, Measured(NodeCounters(), figures, False, 0, 0, {"writes": QueueCounts()}))
    return metrics


def served() -> list[tuple[str, str, str, str]]:
    """Return the name, type, labels and description of each metric."""
    text = generate_latest(full_metrics().registry).decode()
    found = []
    for family in text_string_to_metric_families(text):
        # The process_ metrics exist only on Linux.
        if family.name.endswith("_created") or family.name.startswith("process_"):
            continue
        labels = sorted({label for sample in family.samples for label in sample.labels} - {"le"})
        name = f"{family.name}_total" if family.type == "counter" else family.name
        found.append((name, family.type, ", ".join(labels), family.documentation))
    return sorted(found)


def table() -> str:
    rows = ["| `{}` | {} | {} | {} |".format(*row) for row in served()]
    return "\n".join(["| metric | type | labels | meaning |", "|---|---|---|---|", *rows]) + "\n"
