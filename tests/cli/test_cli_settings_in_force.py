"""An operator sees which settings are in force, and a collector can read every line of a node."""

import json
import signal
import subprocess
import sys
import urllib.request
from datetime import datetime
from pathlib import Path

import pytest
from in_folders import FAST
from on_ports import command, on_ports
from waiting import until

from raftkit_core import Config
from raftkit_core.testing.ports import free_urls

pytestmark = pytest.mark.slow

SERVICE = """
import logging, warnings

def noisy(host):
    warnings.warn("two\\nlines")
    logging.getLogger("app").error("it failed", exc_info=ValueError("a\\nb"))
"""


async def test_status_has_the_settings_and_doctor_names_those_that_differ(raftkit, tmp_path):
    async with on_ports(tmp_path) as cluster:
        await cluster.stop("n3")
        await cluster.start("n3", config=Config(**FAST, max_leases=7, query_threads=False))
        await cluster.write(1)
        nodes = (await command(raftkit, "status", at=cluster.address("n1")))["nodes"]
        assert [node["id"] for node in nodes if node["settings"]["max_leases"] == "7"] == ["n3"]
        findings = (await command(raftkit, "doctor", at=cluster.address("n1")))["findings"]
        (found,) = [str(each) for each in findings if "cluster" in each.values() and "round trip" not in str(each)]
        assert "max_leases differs" in found
        assert "on n1 n2, 7 on n3" in found


@pytest.mark.thorough
def test_every_line_is_json_and_a_reload_names_the_edits(tmp_path, monkeypatch):
    def lines(name):
        return [json.loads(line) for line in (tmp_path / name).read_text().split("\n")[:-1]]

    def reload_says(text, words):
        file.write_text(settings + text)
        node.send_signal(signal.SIGHUP)
        return until(lambda: [each for each in lines("out") if words in each["data"]["message"]], words)[0]

    (url,) = free_urls(1)
    settings = f'[node]\nid = "n1"\nservices = ["import:app:noisy"]\n[network]\nurl = "{url}"\n[raft]\n'
    (file := tmp_path / "raftkit.toml").write_text(settings)
    (tmp_path / "app.py").write_text(SERVICE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    words = [Path(sys.executable).with_name("raftkit"), "node", "run", "--json", "--initial-cluster", f"n1={url}"]
    with (tmp_path / "out").open("w") as out, (tmp_path / "err").open("w") as err:
        node = subprocess.Popen(words, cwd=tmp_path, stdout=out, stderr=err)
    try:
        until(lambda: any(each["data"].get("role") == "leader" for each in lines("out")), "a leader")
        request = urllib.request.Request(f"{url}/v1/snapshot", b"{}", {"Content-Type": "application/json"})
        urllib.request.urlopen(request, timeout=30).close()
        assert reload_says("max_leases = 5", "need a restart: [raft] max_leases")["level"] == "warning"
        reload_says("max_laeses = 5", "would not start again")
    finally:
        node.terminate()
        node.wait(30)
    for each in lines("out") + lines("err"):
        assert datetime.fromisoformat(each["time"]).tzinfo is not None
        assert each["node"] == "n1"
    by_logger = {each.get("logger"): each for each in lines("err")}
    assert (by_logger["app"]["level"], by_logger["app"]["traceback"]) == ("error", "ValueError: a\nb")
    assert by_logger.keys() >= {"raftkit.audit", "py.warnings"}
