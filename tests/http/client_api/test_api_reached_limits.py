"""A limit that lasting requests or timers have used up shows in the status and the log."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from class_forms import both_forms
from served_gateway import gateway_of, single_node

from raftkit_core import Replicated, command
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.replicated.tracking import timers
from raftkit_core.services.health import incidents
from raftkit_core.testing.cluster import memory_cluster
from raftkit_http.api.middleware import ApiLimits

pytestmark = pytest.mark.slow

POLL_SECONDS = 0.05


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(incidents, "INCIDENT_POLL_SECONDS", POLL_SECONDS)


@asynccontextmanager
async def waiting(node):
    after = (await NodeAccess(node.raft).line("lock/a")).revision
    polling = asyncio.ensure_future(node.http.get(f"{node.url}/v1/places/lock/a?after={after}&wait_ms=60000"))
    yield
    async with node.raft.lock("a"), await polling:
        pass


USES = {
    "watches": lambda node: node.http.get(f"{node.url}/v1/watch"),
    "connections of Python clients": lambda node: node.http.ws_connect(f"{node.url}/v1/ws"),
    "waits for locks": waiting,
}


async def check_reported(raft, what, caplog, use):
    """The limit ``what`` is reported while ``use`` is entered, and at no other time."""

    async def check(phrases, began, ended):
        async with asyncio.timeout(30):
            while True:
                await asyncio.sleep(4 * POLL_SECONDS)
                if (caplog.text.count("refuses new"), caplog.text.count(f"accepts new {what} again")) == (began, ended):
                    break
        assert [each.partition(",")[0] for each in (await raft.status()).reached_limits] == phrases

    await check([], 0, 0)
    async with use:
        await check([f"refuses new {what}"], 1, 0)
    await check([], 1, 1)


@pytest.mark.parametrize("what", USES)
async def test_a_follower_reports_the_limits_of_its_own_server(what, caplog):
    limits = ApiLimits(max_watches=1, max_sockets=1, max_waiting=1)
    async with memory_cluster(["n1"], learners=["n2"]) as cluster, gateway_of(cluster.raft("n2"), limits) as node:
        await node.raft.read(lambda _: None, timeout=60)
        await check_reported(node.raft, what, caplog, USES[what](node))


class Alarm(Replicated, run_on="all"):
    @command
    def set(self) -> None:
        self.after(seconds=3600, key="alarm").clear()

    @command
    def clear(self) -> None:
        self.cancel_timer("alarm")


@both_forms(Alarm)
async def test_the_leader_reports_the_limit_of_timers(kind, caplog, monkeypatch):
    monkeypatch.setattr(timers, "MAX_TIMERS", 1)

    @asynccontextmanager
    async def pending(alarm):
        await alarm.set()
        yield
        await alarm.clear()

    async with single_node(state_machine=kind) as raft:
        await check_reported(raft, "timers", caplog, pending(kind(raft)))
