"""Nodes and clients of the newest release and of today work together on the recommended set-up: the segment log, a
class whose commands run on the leader, and direct connections."""

import asyncio
from contextlib import suppress
from pathlib import Path

import clean_commands
import pytest
from every_type import CALLS, OnLeader, Refused
from mixed_cluster import SEGMENTS, TODAY, Release, lead, start, started
from old_version import NEWEST
from waiting import eventually

from raftkit_core.admin.health import ClusterStatus, class_warnings, listed_code
from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]

MACHINE = "import:every_type:OnLeader"
MISSED = 150
"""More entries than the log keeps, so that a node that has missed them needs a snapshot."""
OLD_CLIENT = """
import sys
from every_type import ID, OnLeader, account, records
from raftkit_http import SyncClient

with SyncClient(sys.argv[1:], timeout=60) as client, client.open_session() as session, client.lock("report"):
    assert OnLeader(session).store(records()).result() == records()
    assert OnLeader(session).open(ID, account()).result() == account()
    pieces = list(client.export(OnLeader))
    assert records() in [row.value for piece in pieces for row in piece.changes]
    OnLeader(session).assign("followed", 7).result()
    (event,) = client.changes(OnLeader, after=pieces[-1].cursor, follow=False)
    assert [(row.path, row.value) for row in event.changes] == [(("plain", "followed"), 7)]
    print(OnLeader(client).everything().result()["tally"])
"""


@pytest.mark.parametrize("version", [NEWEST])
async def test_each_release_follows_the_other_and_serves_its_clients(version, old_python, tmp_path, monkeypatch):
    monkeypatch.setattr("raftkit_core.admin.health.DEPLOY_MS", 0)
    old, new = Release(old_python, MACHINE), Release(TODAY, MACHINE)

    async def write_under(leader):
        """The new leader has the state of the former one. Then it makes every form of effect."""
        before = await reader.everything()
        await lead(cluster, leader)
        assert await reader.everything() == before
        for make in CALLS.values():
            with suppress(Refused):
                await make(writer)
        assert not (await cluster.agreed()).diverged

    async def replace(node_id, release):
        cluster.kill(node_id)
        await asyncio.gather(*(writer.tally.add(1) for _ in range(MISSED)))
        start(cluster, node_id, release)
        await cluster.agreed()

    with started(tmp_path, old, old, old, storage=SEGMENTS) as cluster:
        await eventually(cluster.leader)
        async with Client(cluster.addresses, timeout=60) as client, client.open_session() as session:
            writer, reader = OnLeader(session, timeout=60), OnLeader(client, timeout=60)
            await write_under("n3")
            await replace("n1", new)
            await write_under("n1")
            await replace("n2", new)
            await write_under("n3")
            statuses = await cluster.statuses()
            seen = ClusterStatus(statuses["n1"], statuses, {})
            assert (listed_code(seen)[8:], class_warnings(seen)) == (" on n1 n2 n3", [])
            await lead(cluster, "n1")
            await replace("n2", old)
        words = (old_python, "-c", OLD_CLIENT, cluster.nodes["n1"].listen)
        path = str(Path(__file__).parent)
        tally = await asyncio.to_thread(clean_commands.run, *words, cwd=tmp_path, seconds=120, PYTHONPATH=path)
        assert int(tally) == 3 * (MISSED + 2)
