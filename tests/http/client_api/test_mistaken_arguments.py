"""Calls each method of each connection with one wrong argument. The call ends, and harms nobody else.

``every_call.py`` finds the methods and their parameters.
"""

import asyncio
from math import inf, nan

import pytest
from connections import CONNECTIONS, connected, is_blocking, on_node
from every_call import CHANGE_THE_CLUSTER, calls_of, needs_a_class, outcome_of, parameters_of, right_arguments
from mailer import Mailer
from mistakes import mistakes

from raftkit_core.errors import BadRequest, RaftError
from raftkit_core.types.kv import Put

SAMPLE = {
    "leader-client_write",
    "leader-trigger.purge_log",
    "follower-kv_delete",
    "Client-kv_get",
    "SyncRaft-kv_get",
    "SyncClient-kv_increment",
}


def all_methods():
    for kind in CONNECTIONS:
        for part, name in calls_of(kind):
            label = f"{kind}-{part}{'.' * bool(part)}{name}"
            has_threads = is_blocking(kind) or name == "discover"
            marks = [pytest.mark.real_io] * has_threads + [pytest.mark.thorough] * (label not in SAMPLE)
            yield pytest.param(kind, part, name, id=label, marks=marks)


async def require_running(raft):
    await raft.with_raft_state(id)  # after all that is queued


async def require_health(cluster, part, name):
    raft = cluster.nodes["n1"]
    await asyncio.sleep(0.1 if is_blocking(cluster.kind) else 3)
    if name == "prepare_edit":
        await raft.admin.prepare_edit(cancel=True)
    async with raft.lock("key", wait=30) as held:
        await (Mailer(held).send() if needs_a_class(part, name) else held.write(Put("probe", b"")))
    raft.trigger().snapshot()
    await raft.wait(30).metrics(lambda metrics: metrics.snapshot is not None)
    for node in cluster.nodes.values():
        await on_node(node, require_running)


def judge_timeout(value, outcome, usual):
    if isinstance(value, str) or value is nan:
        assert isinstance(outcome, RaftError | TypeError | ValueError)
        assert "timeout" in str(outcome) or "wait" in str(outcome)
    elif value in (None, inf, 2**70) and isinstance(outcome, Exception):
        assert isinstance(outcome, RaftError | ValueError | type(usual))
        assert type(outcome) is type(usual) or not isinstance(outcome, BadRequest)


@pytest.mark.parametrize(("kind", "part", "name"), list(all_methods()))
@pytest.mark.slow
async def test_a_mistake_harms_only_its_caller(kind, part, name):
    parameters = parameters_of(kind, part, name)
    made, usual = 0, None
    while True:
        async with connected(kind, Mailer if needs_a_class(part, name) else "kv", has_spare=True) as cluster:
            right = await right_arguments(cluster, part, name, jobs=50 if name == "take" else 1)
            required = {each: right[each] for each, found in parameters.items() if found.default is found.empty}
            changes = [{}, *({each: wrong} for each in parameters for wrong in mistakes(right[each]))]
            for change in changes[made:]:
                made += 1
                print(name, change)
                async with asyncio.timeout(100):
                    outcome = await cluster.run(outcome_of(cluster.handle, part, name, required | change))
                for node in cluster.nodes.values():
                    await on_node(node, require_running)
                if not change:
                    usual = outcome
                    assert isinstance(usual, RaftError) or not isinstance(usual, Exception)
                if "timeout" in change:
                    judge_timeout(change["timeout"], outcome, usual)
                if name in CHANGE_THE_CLUSTER.split() and not isinstance(outcome, Exception):
                    break
            await require_health(cluster, part, name)
        if made == len(changes):
            return


@pytest.mark.parametrize("kind", ["leader", "Client"])
async def test_an_export_reads_its_attributes_once(kind):
    async with connected(kind, Mailer) as cluster:
        pieces = cluster.handle.export(Mailer, attributes=iter(["sent"]))
        assert [each.path async for piece in pieces for each in piece.changes] == [("sent",)]
