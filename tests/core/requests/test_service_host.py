"""What a service, and a program with ``run_beside``, may rely on."""

import asyncio
import gc
import logging
import weakref

import msgspec
import pytest

from raftkit_core import Node, Replicated, command, hookimpl, open_raft, query
from raftkit_core.errors import (
    BadRequest,
    BrokenPlugin,
    ConfigError,
    LeadershipLost,
    NotFound,
    OutcomeUnknown,
    PluginError,
    UnknownScheme,
)
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.classes.timers import TimerService
from raftkit_core.services.leases.service import LeaseService
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.virtual_time


class Where(msgspec.Struct, tag="test/where"):
    on_leader: bool = True


def where(host):
    async def answer(operation, timeout):
        if operation.on_leader:
            await host.leadership(timeout)
        return host.node_id

    host.handle(Where, answer, str, idempotent=True)


def leading(job):
    return lambda host: host.while_leading(lambda leadership: job(host, leadership), "test")


def follower_of(cluster, leader):
    return next(raft for raft in cluster.rafts.values() if raft is not leader)


RELEASED_OPERATIONS = """
    write:WriteDone add_learner:MembershipDone change_membership:MembershipDone if_membership:MembershipDone
    transfer:TransferDone look_at:NodeReport compare_state:StateReport measure_space:SpaceReport
    open_session:SessionOpened* keep_session:SessionKept* close_session:SessionClosed* prepare_levels:LevelsPrepared
    request_level:LevelReached* set_client_address:ClientAddressSet enter_place:Entered leave_place:LockReleased*
    evict:Evicted* set_autopilot:AutopilotStatus get_autopilot:AutopilotStatus* keep_lease:LeaseStatus*
    inspect_lease:LeaseStatus*
"""


async def test_released_operations_keep_their_names_results_and_retries():
    async with memory_cluster(1) as cluster:
        handlers = (await cluster.leader())._services.forwarder._handlers.values()
        found = {f"{each.name}:{each.result.__name__}{'*' * each.is_idempotent}" for each in handlers}
        assert found >= set(RELEASED_OPERATIONS.split())
        assert not [each for each in found if "/" in each], "a slash is for the tags of plugins"


async def test_an_operation_runs_where_its_handler_wants_it():
    hosts = {}
    async with memory_cluster(3, services=[where, lambda host: hosts.update({host.node_id: host})]) as cluster:
        leader = await cluster.leader()
        follower = follower_of(cluster, leader)
        assert await follower.call(Where()) == leader.id
        assert await follower.call(Where(on_leader=False)) == follower.id
        for node_id in hosts:
            assert await hosts[follower.id].ask(node_id, Where(on_leader=False)) == node_id
        await cluster.kill(leader.id)
        assert await follower.call(Where()) == (await cluster.leader()).id


async def test_what_no_service_handles_is_refused():
    def on_followers(host):
        if host.node_id != "n1":
            where(host)

    async with memory_cluster(["n1"], learners=["n2"], services=[on_followers]) as cluster:
        with pytest.raises(BadRequest, match="unknown operation Put"):
            await cluster.raft("n1").call(Put("key", b"value"))
        with pytest.raises(BadRequest, match="unknown operation 'test/where'"):
            await cluster.raft("n2").call(Where())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("does", "operation", "error", "outcome"),
    [
        (lambda: asyncio.sleep(0, 7), Where(on_leader="yes"), BadRequest, "not_applied"),
        (lambda: asyncio.sleep(0, "seven"), Where(), PluginError, "applied"),
        (lambda: {}["key"], Where(), PluginError, "unknown"),
        (lambda: asyncio.sleep(4, 7), Where(), OutcomeUnknown, "unknown"),
    ],
)
async def test_a_mistake_of_a_handler_shows_alike_on_the_leader_and_a_follower(does, operation, error, outcome):
    def service(host):
        async def handler(operation, timeout):
            await host.leadership(timeout)
            return await does()

        host.handle(Where, handler, int)

    async with memory_cluster(3, services=[service]) as cluster:
        leader = await cluster.leader()
        for raft in (leader, follower_of(cluster, leader)):
            with pytest.raises(error) as raised:
                await raft.call(operation, timeout=1)
            assert (raised.value.outcome, raft.fatal) == (outcome, None)


async def test_a_result_that_the_codec_cannot_decode_is_reported_as_applied(monkeypatch):
    async with memory_cluster(3) as cluster:
        follower = follower_of(cluster, await cluster.leader())
        monkeypatch.setattr(type(follower.machine.codec), "decode_result", lambda self, body: msgspec.json.decode(b""))
        with pytest.raises(PluginError, match="cannot decode its result") as raised:
            await follower.write(Put("key", b"value"))
        assert (raised.value.outcome, (await follower.kv_get("key")).value) == ("applied", b"value")


@pytest.mark.slow
async def test_a_job_of_the_leader_runs_once_in_each_period_and_never_on_a_follower():
    events = []

    async def job(host, leadership):
        events.append(("begins", host.node_id, await host.inspect(lambda machine: leadership.is_current)))
        try:
            await asyncio.Future()
        finally:
            events.append(("ends", host.node_id))

    async with memory_cluster(3, services=[leading(job)]) as cluster:
        first = await cluster.leader()
        second = follower_of(cluster, first)
        for source, target in ((first, second), (second, first)):
            await asyncio.sleep(5)
            await source.transfer_leader(target.id)
        await asyncio.sleep(5)
        turns = [event for raft in (first, second, first) for event in (("begins", raft.id, True), ("ends", raft.id))]
        assert events == turns[:-1]
        await cluster.kill(first.id)
        assert events == turns


async def test_a_leadership_writes_nothing_in_a_later_period():
    held = []

    async def job(host, leadership):
        held.append(leadership)

    async with memory_cluster(3, services=[leading(job)]) as cluster:
        leader = await cluster.leader()
        other = follower_of(cluster, leader)
        await leader.transfer_leader(other.id)
        await asyncio.sleep(1)
        await other.transfer_leader(leader.id)
        await asyncio.sleep(1)
        old, new = held[0], held[-1]
        assert (old.is_current, old.steady_since(), new.is_current) == (False, None, True)
        with pytest.raises(LeadershipLost):
            await old.write(Put("a", b""))
        assert [each.code for each in await old.write_many([Put("b", b""), Put("c", b"")])] == ["CONDITION_FAILED"] * 2
        await new.write(Put("d", b""))
        assert [each.key for each in await leader.kv_list()] == ["d"]


@pytest.mark.slow
async def test_a_leader_is_steady_only_since_its_quorum_came_back():
    held = []

    async def job(host, leadership):
        held.append((host, leadership))

    async with memory_cluster(3, services=[leading(job)]) as cluster:
        leader = await cluster.leader()
        await asyncio.sleep(1)
        ((host, leadership),) = held
        since = leadership.steady_since()
        await asyncio.sleep(60)
        assert leadership.steady_since() == since < host.now() - 60, "nobody has to ask in between"
        for raft in cluster.rafts.values():
            raft.runtime_config().elect(False)
        cluster.hub.partition({leader.id}, set(cluster.rafts) - {leader.id})
        await cluster.eventually(lambda: leadership.steady_since() is None, "the lease ends")
        cut_until = host.now()
        cluster.hub.heal()
        await asyncio.sleep(5)
        assert cut_until <= leadership.steady_since() < cut_until + 1


async def test_a_job_of_the_leader_starts_again_after_any_error_and_a_bug_is_reported(caplog):
    errors = [ZeroDivisionError(), NotFound("twice"), NotFound("once")]

    async def job(host, leadership):
        await asyncio.sleep(1)
        if errors:
            raise errors.pop()
        await leadership.write(Put("ran", b""))

    async with memory_cluster(1, services=[leading(job)]) as cluster:
        raft = cluster.raft("n1")
        await asyncio.sleep(10)
        assert await raft.kv_get("ran") is not None
        assert (await raft.status()).failing_jobs == ["test"]
        await asyncio.sleep(60)
        assert (await raft.status()).failing_jobs == []
    assert "ZeroDivisionError" in caplog.text
    (warning,) = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
    assert "starts its job test again" in warning


class Alarm(Replicated, name="alarm/1", run_on="leader"):
    rung: int

    @command
    def set(self, seconds: float) -> None:
        self.after(seconds=seconds).ring()

    @command
    def ring(self) -> None:
        self.rung += 1

    @query
    def count(self) -> int:
        return self.rung


@pytest.mark.slow
@pytest.mark.parametrize(("service", "step"), [(LeaseService, "_expire"), (TimerService, "_step")])
@pytest.mark.thorough
async def test_leases_and_timers_wait_for_events(service, step, monkeypatch):
    steps, original = [], getattr(service, step)
    monkeypatch.setattr(service, step, lambda self, argument: steps.append(self) or original(self, argument))
    async with memory_cluster(3, **({"machine": Alarm} if service is TimerService else {})) as cluster:
        leader = await cluster.leader()
        await asyncio.sleep(100)
        assert 1 <= len(steps) <= 4
        if service is TimerService:
            await Alarm(leader).set(0.5)
            await asyncio.sleep(0.52)
            assert await Alarm(leader).count() == 1
        else:
            await leader.lease_grant(50)
            await asyncio.sleep(49.9)
            assert await leader.lease_list()
            await asyncio.sleep(0.2)
            assert not await leader.lease_list()
        await asyncio.sleep(100)
        assert len(steps) <= 10
        assert len(set(steps)) == 1, "only the leader"


async def test_a_shutdown_cancels_the_jobs_and_then_closes_the_services_last_first():
    events = []

    def service(name):
        async def job():
            try:
                await asyncio.Future()
            finally:
                events.append("cancelled")

        async def close():
            events.append(name)
            await asyncio.Future() if name == "hangs" else 1 / 0

        return lambda host: (host.run(job, name), host.on_close(close))

    async with memory_cluster(1, services=[service("fails"), service("hangs")]) as cluster:
        await cluster.stop((await cluster.leader()).id)
    assert events == ["cancelled", "cancelled", "hangs", "fails"]


async def test_jobs_of_a_program_are_forgotten_and_never_outlive_or_block_the_shutdown():
    tasks, released = weakref.WeakSet(), asyncio.Event()

    async def short():
        tasks.add(asyncio.current_task())

    async def stubborn():
        try:
            await asyncio.Future()
        finally:
            await released.wait()

    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        NodeAccess(raft).run_beside(short(), "short")
        NodeAccess(raft).run_beside(stubborn(), "stubborn")
        await asyncio.sleep(1)
        gc.collect()
        assert not tasks
        async with asyncio.timeout(30):
            await raft.shutdown()
        NodeAccess(raft).run_beside(asyncio.sleep(100), "late")
        released.set()
        await asyncio.sleep(1)
        assert not [task for task in asyncio.all_tasks() if task.get_name() in ("late", "stubborn")]


class Plugin:
    @hookimpl
    def raftkit_register_services(self, registry):
        registry.add("where", where)
        registry.add("broken", lambda host: 1 / 0)


def node(tmp_path, **options):
    url, members = "memory:services", {"n1": Node("memory:services/n1")}
    return open_raft("n1", storage="memory:", network=url, initial_cluster=members, plugins=[Plugin()], **options)


async def test_a_node_runs_only_the_services_that_it_lists(tmp_path):
    (tmp_path / "raftkit.toml").write_text('[node]\nservices = ["where"]\n')
    imported = f"import:{__name__}:where"
    for options in ({"services": ["where"]}, {"services": [imported]}, {"config_file": tmp_path / "raftkit.toml"}):
        async with node(tmp_path, **options) as raft:
            assert await raft.call(Where()) == "n1"
    async with node(tmp_path) as raft:
        with pytest.raises(BadRequest, match="name its service"):
            await raft.call(Where())


async def asynchronous(host):
    where(host)


class Untagged(msgspec.Struct):
    pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("services", "error", "text"),
    [
        (["were"], UnknownScheme, "did you mean where"),
        (["broken"], BrokenPlugin, "cannot make its service 'broken'"),
        ("where", ConfigError, "must be a list"),
        (["where", where], PluginError, "list each service once"),
        ([asynchronous], PluginError, "is not a service"),
        ([lambda host: host.handle(Untagged, print, None)], PluginError, "needs a tag"),
        ([lambda host: host.run(None, "job")], PluginError, "is not a function"),
    ],
)
async def test_a_mistake_in_the_services_stops_the_start(services, error, text, tmp_path):
    with pytest.raises(error) as raised:
        await node(tmp_path, services=services)
    assert text in f"{raised.value} {raised.value.hint}"
    async with node(tmp_path):
        pass
