"""The metrics that a node serves have stable names, and alerts and dashboard use no other."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from served_metrics import served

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
    assert len(used) > 5
    assert used <= names | {"raftkit_backup_last_success_timestamp_seconds"}  # from snapshot save --metrics-file
