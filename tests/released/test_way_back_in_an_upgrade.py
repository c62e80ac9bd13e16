"""Regular backups and the acts in a cluster with nodes of 0.1.25, which has neither."""

import pytest
from mixed_cluster import lead, ready
from real_cluster import RealCluster
from waiting import eventually

from raftkit_core import Node, open_raft
from raftkit_core.errors import RaftError
from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.thorough, pytest.mark.timeout(300)]

SETTINGS = "[bootstrap]\nautopilot = true\n"
WITH_BACKUPS = SETTINGS + '[node]\nbackups = "n1/backups"\n[raft]\nbackup_interval_ms = 1000\n'


@pytest.mark.parametrize("version", ["0.1.25"])
async def test_a_cluster_of_both_releases_has_the_way_back(version, old_python, tmp_path):
    def line():
        listed = {name: Node(url) for name, url in cluster.urls.items()}
        return open_raft("n1", network=n1.listen, initial_cluster=listed, autopilot=True, data_dir=n1.folder)

    async def put(value):
        async with Client(cluster.addresses) as client:
            await eventually(lambda: client.kv_put("a", value), ignoring=RaftError)

    async def served():
        await ready(cluster)
        await cluster.agreed()
        async with Client(cluster.addresses) as client:
            return (await eventually(lambda: client.kv_get("a"), ignoring=RaftError)).value

    async def runs_earlier():
        return {name for name, status in (await cluster.statuses()).items() if status.version == version}

    def backups():
        return sorted(n1.folder.glob("backups/raftkit-*.snapshot"))

    with RealCluster(tmp_path, settings=SETTINGS) as cluster:
        n1, *earlier = cluster.nodes.values()
        n1.own_settings = tmp_path / "with-backups.toml"
        n1.own_settings.write_text(WITH_BACKUPS)
        for node in earlier:
            node.python = old_python
            node.environment["PYTHONPATH"] = ""
        cluster.start()
        await ready(cluster)
        await lead(cluster, "n2")
        assert await runs_earlier() == {"n2", "n3"}
        await put(b"old")
        known = backups()
        file = (await eventually(lambda: [each for each in backups() if each not in known][1:]))[0]  # begun since then
        file = file.copy(tmp_path / "old.snapshot")
        await put(b"new")

        await n1.stop()
        assert "replaced-1" in await eventually(line().rejoin, ignoring=RaftError)
        cluster.start("n1")
        assert await served() == b"new"

        cluster.kill(*cluster.nodes)
        for node in earlier:
            cluster.wipe(node.id)
        assert "replaced-2" in await line().restore(file)
        cluster.start()
        assert await served() == b"old"
        await put(b"later")

        await n1.stop()
        assert backups()
        n1.python, n1.own_settings, n1.environment = old_python, None, earlier[0].environment
        cluster.start("n1")
        assert await served() == b"later"
        assert await runs_earlier() == {"n1", "n2", "n3"}
