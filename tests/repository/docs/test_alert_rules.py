"""Prometheus' promtool evaluates ``docs/alerts.yml``: each rule fires for its fault, and none for a healthy cluster."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

PROMTOOL = shutil.which("promtool")
DOCS = Path(__file__).parents[3] / "docs"
RULES = DOCS / "alerts.yml"
needs_promtool = pytest.mark.skipif(PROMTOOL is None, reason="promtool is not installed")

HEALTHY = {
    'up{job="raftkit"}': "1",
    'up{job="raftkit", instance="n2"}': "1",
    'raftkit_code_info{job="raftkit", instance="n1", code="new"}': "1",
    'raftkit_code_info{job="raftkit", instance="n3", code="old"}': "1",
    "raftkit_failed_timers": "0",
    "raftkit_timers_late_seconds": "0",
    'process_resident_memory_bytes{job="raftkit"}': "1e8",
    'raftkit_cluster_info{job="raftkit", instance="n1", name="prod", cluster_id="a"}': "1",
    'raftkit_cluster_info{job="raftkit", instance="n2", name="prod", cluster_id="a"}': "1",
    'raftkit_cluster_info{job="raftkit", instance="n3", name="copy", cluster_id="b"}': "1",
    'raftkit_cluster_info{job="staging", instance="n4", name="prod", cluster_id="c"}': "1",
    "raftkit_other_clusters": "0",
    "raftkit_has_leader": "1",
    "raftkit_fatal": "0",
    "raftkit_needs_rejoin": "0",
    "raftkit_diverged": "0",
    "raftkit_snapshot_failing": "0",
    "raftkit_failing_jobs": "0",
    "raftkit_autopilot_goal_met": "1",
    "raftkit_autopilot_zone_critical": "0",
    "raftkit_storage_stalled": "0",
    'raftkit_storage_flush_seconds_bucket{le="0.05"}': "0+9",
    'raftkit_storage_flush_seconds_bucket{le="1"}': "0+9",
    'raftkit_storage_flush_seconds_bucket{le="+Inf"}': "0+9",
    "raftkit_disk_spare_bytes": "50",
    "raftkit_disk_total_bytes": "100",
    "raftkit_disk_free_inodes": "50000",
    "raftkit_repairs_total": "0",
    "raftkit_damaged": "0",
    "raftkit_last_file_check_timestamp_seconds": "-100000",
    "raftkit_state_bytes": "50",
    "raftkit_state_quota_bytes": "100",
    "raftkit_refuses_writes": "0",
    "raftkit_certificate_expiry_timestamp_seconds": "1e7",
    "raftkit_token_expiry_timestamp_seconds": "1e7",
    "raftkit_backup_last_success_timestamp_seconds": "0",
    "raftkit_peer_lag_entries": "10",
    "raftkit_leader_changes_total": "5",
    "raftkit_log_lines_dropped_total": "5",
    "raftkit_overload_refused_total": "5",
    "raftkit_overload_waiting": "3",
    'raftkit_client_requests_total{outcome="ok"}': "0+9",
    "raftkit_method_failures_total": "5",
    "raftkit_method_stuck": "0",
}
"""The value of each series; ``a+b`` begins at ``a`` and grows by ``b`` a minute. The time begins at 0."""
BEHIND = {"raftkit_peer_lag_entries": "9000"}
TARGETS = [name for name in HEALTHY if name.startswith("up")]
CASES = [
    (None, {}),
    ("NodeDown", {'up{job="raftkit"}': "0"}),
    ("NodeDown AllNodesDown", dict.fromkeys(TARGETS, "0")),
    ("AllNodesDown", dict.fromkeys(TARGETS)),
    ("TimersLate", {"raftkit_timers_late_seconds": "60"}),
    ("TimerFailed", {"raftkit_failed_timers": "1"}),
    ("CodeDiffers", {'raftkit_code_info{job="raftkit", instance="n2", code="old"}': "1"}),
    (None, {'raftkit_code_info{job="raftkit", instance="n2", code="new"}': "1"}),
    ("NoLeader", {"raftkit_has_leader": "0"}),
    ("NodeStopped", {"raftkit_fatal": "1"}),
    ("NodeStopped", {"raftkit_needs_rejoin": "1"}),
    ("LeaderFault", {'raftkit_leader_fault{leader="n1", cause="closed"}': "1"}),
    ("SnapshotFails", {"raftkit_snapshot_failing": "1"}),
    ("JobFails", {"raftkit_failing_jobs": "1"}),
    ("GoalUnmet", {"raftkit_autopilot_goal_met": "0"}),
    ("ZoneCritical", {"raftkit_autopilot_zone_critical": "1"}),
    ("StorageStalls", {"raftkit_storage_stalled": "1"}),
    ("SlowStorage", {'raftkit_storage_flush_seconds_bucket{le="0.05"}': "0"}),
    ("DiskLow", {"raftkit_disk_spare_bytes": "10"}),
    ("InodesLow", {"raftkit_disk_free_inodes": "100"}),
    ("Repaired", {"raftkit_repairs_total": "0+1"}),
    ("Repaired", {"raftkit_repairs_total": "1"}),
    ("Damaged", {"raftkit_damaged": "1"}),
    ("FilesUnchecked", {"raftkit_last_file_check_timestamp_seconds": "-200000"}),
    (None, {"raftkit_last_file_check_timestamp_seconds": None}),
    ("QuotaLow", {"raftkit_state_bytes": "90"}),
    ("WritesRefused", {"raftkit_refuses_writes": "1"}),
    ("MemoryHigh", {'process_resident_memory_bytes{job="raftkit"}': "3e9"}),
    ("TokenExpires", {"raftkit_token_expiry_timestamp_seconds": "86400"}),
    ("TokenExpires", {"raftkit_token_expiry_timestamp_seconds": "60"}),
    ("CertificateExpires", {"raftkit_certificate_expiry_timestamp_seconds": "86400"}),
    ("BackupOld", {"raftkit_backup_last_success_timestamp_seconds": "-100000"}),
    ("PeerBehind", BEHIND),
    ("PeerBehind", BEHIND | {"raftkit_peer_is_standby": "0", "raftkit_peer_last_contact_seconds": "600"}),
    ("PeerBehind", BEHIND | {"raftkit_peer_is_standby": "1", "raftkit_peer_last_contact_seconds": "0.1"}),
    (None, BEHIND | {"raftkit_peer_is_standby": "1", "raftkit_peer_last_contact_seconds": "600"}),
    (None, BEHIND | {"raftkit_peer_is_standby": "1"}),
    ("Diverged", {"raftkit_diverged": "1"}),
    ("TwoClusters", {"raftkit_other_clusters": "1"}),
    ("TwoClusters", {'raftkit_cluster_info{job="raftkit", instance="n5", name="prod", cluster_id="d"}': "1"}),
    ("RefusesRequests", {"raftkit_overload_refused_total": "0+1"}),
    ("RefusesRequests", {'raftkit_client_requests_total{outcome="TOO_MANY_SESSIONS"}': "0+1"}),
    ("RefusesRequests", {"raftkit_overload_waiting": "50"}),
    ("LogDropped", {"raftkit_log_lines_dropped_total": "0+1"}),
    ("MethodFails", {"raftkit_method_failures_total": "0+1"}),
    ("MethodStuck", {"raftkit_method_stuck": "1"}),
    ("LeaderChanges", {"raftkit_leader_changes_total": "0+1"}),
]


def test_every_rule_has_a_case_here_and_a_description():
    rules = dict(rule.split("\n", 1) for rule in RULES.read_text().split("- alert: Raftkit")[1:])
    assert set(rules) == {alert for alerts, _ in CASES for alert in (alerts or "").split()}
    assert not [name for name, rule in rules.items() if " description: " not in rule]


def test_the_alerts_that_the_operators_pages_name_exist():
    pages = "".join(page.read_text() for page in DOCS.glob("operate/*.md"))
    named = set(re.findall(r"`(Raftkit\w+)`", pages))
    assert named
    assert named <= set(re.findall(r"alert: (\w+)", RULES.read_text()))


@pytest.mark.slow
@needs_promtool
@pytest.mark.thorough
def test_each_fault_fires_its_alert_and_no_other(tmp_path):
    def case(alerts, changes):
        series = [
            {"series": name, "values": f"{value}x20" if "+" in value else f"{value}+0x20"}
            for name, value in (HEALTHY | changes).items()
            if value is not None
        ]
        firing = [{"labels": f'{{alertname="Raftkit{alert}"}}', "value": 1} for alert in (alerts or "").split()]
        query = {"expr": 'max by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "15m"}
        return {"interval": "1m", "input_series": series, "promql_expr_test": [query | {"exp_samples": firing}]}

    file = tmp_path / "cases.json"  # JSON is also YAML
    file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case(*each) for each in CASES]}))
    for words in (["check", "rules", RULES], ["test", "rules", file]):
        done = subprocess.run([PROMTOOL, *words], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@needs_promtool
def test_after_two_days_an_old_repair_is_silent_and_a_node_that_never_finished_a_check_is_not(tmp_path):
    series = {
        'raftkit_damaged{instance="never"}': "0x600",
        'raftkit_damaged{instance="restarted"}': "0x600",
        'raftkit_last_file_check_timestamp_seconds{instance="restarted"}': "_x300 90000x280",
        'raftkit_damaged{instance="new"}': "_x500 0x100",
        "raftkit_repairs_total": "0 1x600",
    }
    firing = 'max by (alertname, instance) (ALERTS{alertname=~"Raftkit(FilesUnchecked|Repaired)"})'
    expected = [{"labels": '{alertname="RaftkitFilesUnchecked", instance="never"}', "value": 1}]
    case = {
        "interval": "5m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": firing, "eval_time": "49h", "exp_samples": expected}],
    }
    file = tmp_path / "cases.json"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1h", "tests": [case]}))
    done = subprocess.run([PROMTOOL, "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
