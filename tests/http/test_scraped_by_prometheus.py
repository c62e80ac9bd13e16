"""A real Prometheus scrapes three real nodes, configured as ``docs/operate/monitoring.md`` says."""

import asyncio
import json
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from real_cluster import RealCluster, real_cluster

from raftkit_core.errors import LeaseNotFound
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client

PROMETHEUS = shutil.which("prometheus")
DOCS = Path(__file__).parents[2] / "docs"
pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

SILENT = {"raftkit_proposals_failed_total"}
"""Metrics that have no samples in a healthy cluster."""


def configuration(cluster: RealCluster) -> str:
    """Return the documented Prometheus configuration, adapted to these nodes, plain HTTP and shorter intervals."""
    found = re.search(r"```yaml\n(.*?)```", (DOCS / "operate/monitoring.md").read_text(), re.DOTALL)
    assert found is not None
    text = found[1].replace("15s", "1s\n  evaluation_interval: 1s").replace("alerts.yml", str(DOCS / "alerts.yml"))
    for name, url in cluster.urls.items():
        text = text.replace(f"10.0.0.{name[1:]}:7401", url.removeprefix("http://"))
    assert "10.0.0." not in text
    text = re.sub(r"^ +(scheme|tls_config|authorization):.*\n", "", text, flags=re.MULTILINE)
    return text


class Api:
    """A client for the HTTP API of Prometheus."""

    def __init__(self, http: aiohttp.ClientSession, url: str) -> None:
        self._http = http
        self._url = url

    async def get(self, path: str, **parameters: str) -> Any:
        async with self._http.get(f"{self._url}/api/v1/{path}", params=parameters) as response:
            answer = await response.json()
            assert answer["status"] == "success", answer
            return answer["data"]

    async def value(self, expression: str) -> float | None:
        """The value of an expression that has at most one sample."""
        found = (await self.get("query", query=expression))["result"]
        return float(found[0]["value"][1]) if found else None

    async def wait_for(self, expression: str, value: float) -> None:
        async with asyncio.timeout(60):
            while True:
                try:
                    if await self.value(expression) == value:
                        return
                except aiohttp.ClientError:
                    pass  # Prometheus is still starting
                await asyncio.sleep(0.2)


@asynccontextmanager
async def prometheus(folder: Path, cluster: RealCluster) -> AsyncIterator[Api]:
    [port] = free_ports(1)
    file = folder / "prometheus.yml"
    file.write_text(configuration(cluster))
    with (folder / "prometheus.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            str(PROMETHEUS),
            f"--config.file={file}",
            f"--storage.tsdb.path={folder / 'prometheus'}",
            f"--web.listen-address=127.0.0.1:{port}",
            stdout=log,
            stderr=log,
        )
    try:
        async with aiohttp.ClientSession() as http:
            yield Api(http, f"http://127.0.0.1:{port}")
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


@pytest.mark.skipif(PROMETHEUS is None, reason="prometheus is not installed")
async def test_rules_and_dashboard_use_served_metrics_and_a_lost_quorum_fires_an_alert(tmp_path: Path) -> None:
    dashboard = json.loads((DOCS / "grafana-dashboard.json").read_text())
    async with (
        real_cluster(tmp_path) as cluster,
        prometheus(tmp_path, cluster) as api,
        Client(list(cluster.urls.values())) as client,
    ):
        for name in cluster.urls:
            await cluster.caught_up(client, name)
        await api.wait_for("sum(raftkit_has_leader)", 3)
        for number in range(30):
            await client.kv_put("k", str(number).encode())
            with pytest.raises(LeaseNotFound):  # for the panel of failed calls
                await client.kv_put("k", b"", lease=404)
            await asyncio.sleep(0.1)
        for panel in dashboard["panels"]:
            for target in panel["targets"]:
                query = target["expr"].replace("$job", "raftkit").replace("$__rate_interval", "10s")
                found = (await api.get("query", query=query))["result"]
                assert found or any(name in query for name in SILENT), query
        rules = [rule for group in (await api.get("rules"))["groups"] for rule in group["rules"]]
        assert {rule["health"] for rule in rules} == {"ok"}
        await api.wait_for('absent(ALERTS{alertname=~"RaftkitNo.*"})', 1)
        cluster.kill("n1")
        cluster.kill("n2")
        await api.wait_for('count(ALERTS{alertname="RaftkitNoLeader"})', 1)
        await api.wait_for('count(ALERTS{alertname="RaftkitNodeDown"})', 2)
