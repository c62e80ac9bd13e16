"""``retry_writes`` in single situations, with real nodes on the simulated clock and network."""

import asyncio
from collections import Counter

import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.errors import ConfigError, OutcomeUnknown, RaftError, Unreachable
from raftkit_core.replicated.machine import machine_maker
from raftkit_core.sessions.client import RESULTS_LEFT
from raftkit_core.sessions.state import RESULT_RECORD, Limits
from raftkit_core.testing.inside import Inside
from raftkit_core.types.keys import KeyRange
from raftkit_core.types.kv import Put
from raftkit_http import Client, SyncClient
from suites.client_simulation import operations
from suites.client_simulation.scenes import names, others
from suites.client_simulation.test_client_guarantees import simulate

LARGE = bytes(600_000)
"""Two of these exceed what a session remembers."""


class Tally(Replicated, run_on="leader"):
    runs: Counter[int]

    @command
    def add(self, number: int) -> int:
        self.runs[number] += 1
        return number

    @query
    def counts(self) -> dict[int, int]:
        return dict(self.runs)


def client_of(*hosts, **options):
    return Client([host.url for host in hosts], **{"retry_writes": True} | options)


def sessions_of(host):
    return Inside(host.raft).sessions


def last_index(host):
    return Inside(host.raft).engine.state.last_log_id.index


async def unanswered(world, leader, *calls):
    """Let ``leader`` apply ``calls``, and hold up its responses. Returns the future of their outcomes."""
    before = last_index(leader)
    world.network.cut([leader.name], ["user"])
    outcomes = asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(0.3)
    assert last_index(leader) == before + len(calls)
    return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "freeze", "partition", "disk"])
@pytest.mark.thorough
def test_commands_outlast_their_leader(fault):
    async def scene(world, leader):
        async with client_of(leader) as client:
            tally = Tally(client)
            await tally.add(0)
            await asyncio.sleep(0.1)
            world.network.latency = (0.02, 0.02)
            calls = [asyncio.create_task(tally.add(1)), asyncio.create_task(client.call_command("add", {"number": 2}))]
            await asyncio.sleep(0.03 if fault != "disk" else 0)
            if fault == "crash":
                leader.crash()
            elif fault == "freeze":
                world.loop.freeze(leader.process)
            elif fault == "partition":
                world.network.partition([leader.name], names(others(world, leader)))
            leader.disk.hung = fault == "disk"
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            leader.disk.hung = False
            if fault == "freeze":
                world.loop.thaw(leader.process)
            world.network.cuts.clear()
            await asyncio.sleep(2)
            assert outcomes == [1, 2]
            assert await tally.counts() == {0: 1, 1: 1, 2: 1}

    simulate(scene, 3, machine_maker(Tally))


@pytest.mark.slow
@pytest.mark.thorough
def test_more_http_requests_than_connections_outlast_a_frozen_leader():
    async def scene(world, leader):
        async with client_of(leader, timeout=10) as client:
            await client.call_command("add", {"number": 0})
            await asyncio.sleep(0.1)
            world.loop.freeze(leader.process)
            calls = [client.call_command("add", {"number": number}) for number in range(110)]
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            world.loop.thaw(leader.process)
            assert outcomes == list(range(110))

    simulate(scene, 3, machine_maker(Tally))


@pytest.mark.slow
@pytest.mark.parametrize("retries", [True, False])
@pytest.mark.thorough(unless="False")
def test_only_the_option_recovers_the_lost_results_of_key_writes(retries):
    async def scene(world, leader):
        async with client_of(leader, retry_writes=retries) as client:
            await client.kv_put("old", b"1")
            await client.status()
            outcomes = await unanswered(
                world,
                leader,
                client.kv_cas("a", None, b"1"),
                client.kv_transaction([Put("b", b"1", if_revision=0)]),
                client.lease_grant(60),
                client.kv_delete_range("old", previous=True),
            )
            leader.crash(power_loss=True)
            if retries:
                swapped, (put,), lease, deleted = await outcomes
                assert (swapped.previous_revision, put.previous_revision, deleted.previous[0].value) == (0, 0, b"1")
                assert await client.lease_list() == [lease]
            else:
                assert {(type(each), "retry_writes=True" in each.hint) for each in await outcomes} == {
                    (OutcomeUnknown, True)
                }

    simulate(scene, 3)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["leader", "follower", "embedded"])
@pytest.mark.thorough(unless="embedded")
def test_a_slow_write_gets_a_result_that_is_too_large_to_remember(way):
    async def scene(world, leader):
        host = leader if way == "leader" else others(world, leader)[0]
        timeout = 5 if way == "leader" else 20
        async with client_of(host, discover=False) as client, host.raft.open_session() as session:
            await client.write_many([Put("a1", LARGE), Put("a2", LARGE)])
            before = last_index(leader)
            leader.machine.is_working.clear()
            world.loop.call_later(1.7, leader.machine.is_working.set)
            writer = session if way == "embedded" else client
            deleted = await writer.kv_delete_range(KeyRange.of_prefix("a"), previous=True, timeout=timeout)
            assert [len(each.value) for each in deleted.previous] == [len(LARGE)] * 2
            assert last_index(leader) - before == (2 if way == "leader" else 1), "only a short timeout causes a copy"

    simulate(scene, 3)


@pytest.mark.slow
def test_a_forgotten_result_is_an_unknown_outcome():
    async def scene(world, leader):
        async with client_of(leader) as client:
            await client.write_many([Put("a1", LARGE), Put("a2", LARGE)])
            outcomes = await unanswered(world, leader, client.kv_delete_range(KeyRange.of_prefix("a"), previous=True))
            leader.crash(power_loss=True)
            (error,) = await outcomes
            assert (type(error), "too large" in error.message) == (OutcomeUnknown, True)

    simulate(scene, 3)


@pytest.mark.slow
def test_a_write_with_a_lost_response_never_moves_to_another_session():
    async def scene(world, host):
        async with client_of(host) as client:
            await client.kv_put("a", b"")
            outcomes = await unanswered(world, host, client.kv_put("b", b"", timeout=40))
            for connection in world.network.connections_of("user"):
                connection.drop()
            await world.eventually(lambda: not sessions_of(host), "the expiry")
            world.network.cuts.clear()
            assert [type(each) for each in await outcomes] == [OutcomeUnknown]
            await client.kv_put("a", b"")
            assert [each.version for each in (await client.kv_range()).records] == [2, 1]

    simulate(scene)


def test_a_replaced_cluster_costs_no_error():
    async def scene(world, host):
        async with client_of(host) as client:
            await client.kv_put("a", b"")
            host.crash()
            host.wipe()
            await operations.found(world)
            await client.kv_put("a", b"", if_revision=0)
            assert len(sessions_of(host)) == 1

    simulate(scene)


@pytest.mark.slow
def test_an_idle_client_frees_its_results_and_then_its_session():
    async def scene(world, host):
        async with client_of(host) as client:
            results = await client.write_many([Put("a", b"")] * 700)
            revisions = [each["revision"] for each in results]
            assert (revisions, len(sessions_of(host))) == (sorted(revisions), 1)
            await asyncio.sleep(2.1)
            assert sum(key.startswith(RESULT_RECORD) for key in sessions_of(host).records()) <= RESULTS_LEFT
            await asyncio.sleep(11.1)
            assert not sessions_of(host)
            before = last_index(host)
            await asyncio.sleep(20)
            assert last_index(host) == before
            await client.kv_put("a", b"")
            assert len(sessions_of(host)) == 1
        assert not sessions_of(host)

    simulate(scene)


@pytest.mark.slow
@pytest.mark.parametrize("limits", [Limits(sessions=0), Limits(total_results=0)])
def test_writes_go_on_while_the_session_table_is_full(limits, caplog):
    async def scene(world, host):
        sessions_of(host).limits = limits
        async with client_of(host) as client:
            for key in "abc":
                await client.kv_put(key, b"", if_revision=0)
                await asyncio.sleep(1.1)
            assert len(sessions_of(host)) <= 1
            sessions_of(host).limits = Limits()
            await client.kv_put("d", b"")
            assert any(key.startswith(RESULT_RECORD) for key in sessions_of(host).records())

    simulate(scene)
    assert caplog.text.count("writes are not retried") == 1


def test_a_write_waits_for_its_session_and_is_not_sent_without_one():
    async def scene(world, host):
        async with client_of(host) as client:
            await client.status()
            world.loop.freeze(host.process)
            world.loop.call_later(4, world.loop.thaw, host.process)
            hasty, patient = await asyncio.gather(
                client.kv_put("a", b"", timeout=1), client.kv_put("b", b""), return_exceptions=True
            )
            assert (hasty.outcome, patient.changed, await client.kv_get("a")) == ("not_applied", True, None)
            assert any(key.startswith(RESULT_RECORD) for key in sessions_of(host).records())

    simulate(scene)


@pytest.mark.parametrize("has_session", [True, False])
def test_closing_ends_the_writes_and_does_not_wait_for_a_frozen_node(has_session):
    async def scene(world, host):
        async with client_of(host, timeout=60, discover=False) as client:
            await (client.kv_put("a", b"") if has_session else client.status())
            world.loop.freeze(host.process)
            writing = asyncio.create_task(client.kv_put("b", b""))
            await asyncio.sleep(5)
            began = world.now()
        with pytest.raises(RaftError) as caught:
            await writing
        world.loop.thaw(host.process)
        assert type(caught.value) is (OutcomeUnknown if has_session else ConfigError)
        assert world.now() - began < 1.1

    simulate(scene)


def test_a_wrong_address_fails_at_once():
    async def scene(world, host):
        async with client_of(world.cluster.hosts[-1]) as client:
            began = world.now()
            with pytest.raises(Unreachable, match="connection refused"):
                await client.kv_put("a", b"")
            assert world.now() - began < 0.1

    simulate(scene)


@pytest.mark.slow
def test_a_session_and_a_lock_write_for_as_long_as_their_client():
    async def scene(world, host):
        client = client_of(host, timeout=40, lock_ttl=60, retry_writes=False)
        async with client, client.open_session(60) as session, client.lock("a") as held:
            await host.stop()
            calls = asyncio.gather(Tally(session).add(1), Tally(held).add(2))
            await asyncio.sleep(7)
            await host.start()
            assert await calls == [1, 2]

    simulate(scene, 1, machine_maker(Tally))


@pytest.mark.parametrize("kind", [Client, SyncClient])
def test_the_option_is_a_plain_switch(kind):
    with pytest.raises(ConfigError, match="True or False"):
        kind(["http://127.0.0.1:7401"], retry_writes="false")
