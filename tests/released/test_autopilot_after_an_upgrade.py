"""Autopilot and joining wait for the last node of 0.1.13."""

from __future__ import annotations

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from mixed_cluster import SETTINGS, SQLITE, TODAY, lead, session_writers
from waiting import eventually

from raftkit_core import AutopilotPolicy
from raftkit_core.errors import LevelTooLow
from raftkit_http import Client
from suites.faults.trials import TrialCluster

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]

MEMBERS = ["n1", "n2", "n3"]


async def test_a_node_joins_only_after_the_last_upgrade_and_no_write_is_lost(
    python_0_1_13: str, tmp_path: Path
) -> None:
    def start_with_join(node_id: str) -> None:
        node = cluster.nodes[node_id]
        node.python, node.own_settings = TODAY, tmp_path / "joining.toml"
        cluster.start(node_id, founders=())

    async def upgrade(node_id: str) -> None:
        await cluster.nodes[node_id].stop()
        start_with_join(node_id)

        async def is_ready() -> bool:
            status = (await cluster.statuses()).get(node_id)
            return status is not None and status.joining is None

        await eventually(is_ready)

    async def joiner_says(reason: str) -> None:
        async def says() -> bool:
            status = (await cluster.statuses()).get("n4")
            return status is not None and reason in (status.joining or "")

        await eventually(says)

    async def autopilot_set(asked: str) -> dict[str, Any]:
        """Run ``raftkit autopilot set`` against the node ``asked``, and return its JSON output."""
        command = [TODAY, "-m", "raftkit_cli", "--json", "--timeout", "20s", "-e", cluster.nodes[asked].listen]
        done = await asyncio.to_thread(
            subprocess.run,
            [*command, "autopilot", "set", "--admit", "n*"],
            env={"RAFTKIT_CONFIG_DIR": str(tmp_path)},
            capture_output=True,
            timeout=120,
        )
        return json.loads(done.stdout)

    async def is_refused_by_an_older_node(asked: str) -> None:
        async with Client([cluster.nodes[asked].listen], discover=False, timeout=30) as client:
            with pytest.raises(LevelTooLow, match="runs an older raftkit"):
                await client.set_autopilot(AutopilotPolicy(admit=("n*",)))

    with TrialCluster(tmp_path, 4, storage=SQLITE, settings=SETTINGS) as cluster:
        seeds = [cluster.nodes[member].peer for member in MEMBERS]
        (tmp_path / "joining.toml").write_text(f"{SETTINGS}[node]\njoin = {json.dumps(seeds)}\n")
        for member in MEMBERS:
            cluster.nodes[member].python = python_0_1_13
        cluster.start(*MEMBERS, founders=MEMBERS)
        start_with_join("n4")
        await cluster.serving()
        async with session_writers(cluster):
            await joiner_says("runs an older raftkit")
            await upgrade("n1")
            before = (await cluster.statuses())["n1"].membership_id
            assert before is not None
            await lead(cluster, "n3")
            await joiner_says("runs an older raftkit")
            await is_refused_by_an_older_node("n1")
            await upgrade("n2")
            await lead(cluster, "n1")
            await joiner_says("autopilot is off")
            await is_refused_by_an_older_node("n3")
            error = (await autopilot_set("n2"))["error"]
            assert (error["code"], error["outcome"]) == ("LEVEL_TOO_LOW", "not_applied")
            assert "n3 knows 3" in error["message"]
            statuses = await cluster.statuses()
            assert (statuses["n1"].membership_id, statuses["n1"].autopilot) == (before, None)
            assert (statuses["n4"].cluster_id, statuses["n4"].last_log_index) == (None, None)

            await upgrade("n3")
            assert (await autopilot_set("n3"))["data"]["policy"]["admit"] == ["n*"]

            async def has_joined() -> bool:
                status = (await cluster.statuses()).get("n4")
                return status is not None and status.role == "learner" and status.joining is None

            await eventually(has_joined)
        members = (await cluster.agreed()).members
        assert {member.id: member.voter for member in members} == {"n1": True, "n2": True, "n3": True, "n4": False}
