"""The metrics that a node serves have stable names, and alerts and dashboard use no other."""

import re
from pathlib import Path

import pytest

from raftkit_core.admin.status import NodeStatus
from raftkit_http.api.metrics import NodeCollector
from repository.docs.served_metrics import served

DOCS = Path(__file__).resolve().parents[3] / "docs"


def test_every_name_has_the_prefix_and_counters_end_in_total() -> None:
    for name, kind, _, _ in served():
        assert name.startswith("raftkit_")
        assert name.endswith("_total") == (kind == "counter")


@pytest.mark.parametrize("file", ["alerts.yml", "grafana-dashboard.json"])
def test_alerts_and_dashboard_use_metrics_that_are_served(file: str) -> None:
    names = {name for name, _, _, _ in served()} | {
        f"{name}_bucket" for name, kind, _, _ in served() if kind == "histogram"
    }
    used = set(re.findall(r"\braftkit_\w+", (DOCS / file).read_text()))
    assert used
    assert used <= names | {"raftkit_backup_last_success_timestamp_seconds"}  # from snapshot save --metrics-file


def test_the_code_and_the_failed_timers_are_served_as_the_alerts_read_them() -> None:
    collector = NodeCollector()
    collector.status = NodeStatus(id="n1", cluster="demo", code="3fa9c2d1", failed_timers=2)
    samples = {each.name: (each.labels, each.value) for family in collector.collect() for each in family.samples}
    assert samples["raftkit_code_info"] == ({"code": "3fa9c2d1"}, 1)
    assert samples["raftkit_failed_timers"] == ({}, 2)
