"""Calls each method of each connection with one wrong argument. The call ends, and harms nobody else.

The methods and their parameters are found by introspection. A new parameter needs a value in ``right_arguments``.
"""

import asyncio
import inspect
from collections.abc import Iterator
from contextlib import asynccontextmanager, nullcontext, suppress
from math import inf, nan

import pytest
from connections import CONNECTIONS, closed_after, connected, done, entered, is_blocking, methods_of, on_node
from mailer import Mailer
from mistakes import mistakes

from raftkit_core import AutopilotPolicy, Node, Raft, WriteCondition
from raftkit_core.client.calls import ClusterAdmin
from raftkit_core.errors import BadRequest, RaftError
from raftkit_core.locks.api import Lock
from raftkit_core.recipes import WorkQueue
from raftkit_core.services.controls import Trigger
from raftkit_core.services.leadership import LeadershipTerm
from raftkit_core.services.writes import Session
from raftkit_core.types.keys import Compare, KeyRange, PutRecord, Range, RangeResult
from raftkit_core.types.kv import Put, WriteResult
from raftkit_core.types.session import SessionSerial
from raftkit_http import Client

NOT_FOR_APPLICATIONS = """append_entries vote pre_vote install_full_snapshot start run run_beside fail supervise call
    write_at_once confirm_at_once lock_at_once short_queries
    coalesced decode_command granted_places find_members report_tokens
    list_places_where list_sessions_of with_raft_state external_request send_close state_preview state_correct"""
NEED_A_CLASS = "export changes prepare_edit call_command check_command call_query state_get"
CHANGE_THE_CLUSTER = """add_learner change_membership set_members remove_nodes move_member transfer_leader set_priority
    set_autopilot prepare_edit"""
PARTS = {
    "admin": (ClusterAdmin, lambda handle: nullcontext(handle.admin)),
    "session": (Session, lambda handle: handle.open_session(600)),
    "lock": (Lock, lambda handle: releasing(handle.lock("own"))),
    "jobs": (WorkQueue, lambda handle: nullcontext(Mailer(handle).jobs)),
    "trigger": (Trigger, lambda handle: nullcontext(handle.trigger())),
    "leadership": (LeadershipTerm, lambda handle: handle.leadership()),
}
"""The objects that a connection hands out: the class that has their methods, and how to get one."""
SAMPLE = {
    "leader-client_write",
    "leader-trigger.purge_log",
    "follower-kv_delete",
    "Client-kv_get",
    "SyncRaft-kv_get",
    "SyncClient-kv_increment",
}


@asynccontextmanager
async def releasing(lock):
    yield lock
    await done(lock.release())


def parameters_of(method):
    method = getattr(method, "function", method)  # of a command or query
    return {name: each for name, each in inspect.signature(method).parameters.items() if name != "self"}


def all_methods():
    for kind, owner in CONNECTIONS.items():
        lacks = {part for part in ("admin", "trigger") if not hasattr(owner, part)}
        lacks |= set() if kind == "leader" else {"leadership"}  # elsewhere it waits
        for part, its_owner in {"": owner, **{name: each[0] for name, each in PARTS.items()}}.items():
            names = methods_of(its_owner) - set(NOT_FOR_APPLICATIONS.split()) - lacks
            if part == "jobs":
                names = {name for name, each in vars(its_owner).items() if name[0] != "_" and callable(each)}
            elif not part:
                names &= methods_of(Raft, Client)  # not the faults of a simulation
            for name in sorted(names):
                if part not in lacks and parameters_of(getattr(its_owner, name)):
                    label = f"{kind}-{part}{'.' * bool(part)}{name}"
                    has_threads = is_blocking(kind) or name == "discover"
                    marks = [pytest.mark.real_io] * has_threads + [pytest.mark.thorough] * (label not in SAMPLE)
                    yield pytest.param(kind, part, name, id=label, marks=marks)


def needs_a_class(part, name):
    return part == "jobs" or name in NEED_A_CLASS.split()


async def right_arguments(cluster, part, name):
    """Give the cluster some data, and return a valid value for each name of a parameter."""
    raft, put, keys = cluster.nodes["n1"], Put("key", b"1"), KeyRange.of_prefix("k")
    serial = SessionSerial((await raft.open_session(600)).ref, 1)
    spare = Node(cluster.addresses["n3"].peer, tags={"zone": "a"})
    lease = 1
    if needs_a_class(part, name):
        await asyncio.gather(*(Mailer(raft).jobs.put("job") for _ in range(50 if name == "take" else 1)))
    else:
        await raft.write(put)
        lease = (await raft.lease_grant(600)).id
    if name == "remove_nodes":
        await raft.add_learner("n3", spare)
    values = {
        "key name item prefix receipt reason": "key",
        "value expected": b"1",
        "timeout wait ttl visibility_timeout": 20.0,
        "by limit priority upto after revision from_revision if_revision": 1,
        "max_age_ms delay job_id max_attempts session_id": 1,
        "retain force previous dry_run digest cancel accept_removed follow needs_leader": False,
        "blocking bind": True,
        "consistency policy": "linearizable",
        "command": put,
        "commands": [put],
        "then otherwise": [PutRecord("key", b"1")],
        "compares": [Compare("key", "value", "==", b"1")],
        "keys": keys,
        "query fn_or_query": Range(keys),
        "result_type": WriteResult,
        "lease": lease,
        "session": serial,
        "serials": [serial],
        "condition": WriteCondition(),
        "node_id": "n3",
        "node_ids": ["n3"],
        "to": "n2",
        "node": spare,
        "voters change": ["n1", "n2"],
        "goal members": cluster.addresses | {"n3": spare},
        "address seed": cluster.addresses["n1"].peer,
        "addresses": [cluster.addresses["n1"].peer],
        "if_membership": raft.metrics().value.membership.log_id,
        "events_after": {"n1": 1},
        "on_step on_serial on_lost": str,
        "kind": Mailer,
        "attributes path": ["sent"],
        "arguments": {"to": "ann"},
    }
    of_this_method = {
        "kv_get_many": {"keys": ["key"]},
        "lease_status": {"keys": True},
        "query": {"result_type": RangeResult},
        "set_autopilot": {"policy": AutopilotPolicy(admit=("db",))},
        "set_priority": {"node_id": "n1"},
        "evict_session": {"session": serial.session.id},
        "call_command": {"name": "send"},
        "check_command": {"name": "send"},
        "call_query": {"name": "count", "arguments": {}},
    }
    return {each: value for names, value in values.items() for each in names.split()} | of_this_method.get(name, {})


async def use(result):
    """Do with the result of a call what a program would. A watch may have nothing to say."""
    if isinstance(result, Iterator):
        async with closed_after(result):
            result.end_after(0.05)
            return next(result, None)
    if hasattr(result, "__anext__"):
        with suppress(TimeoutError):
            async with closed_after(result), asyncio.timeout(1):
                return await anext(result, None)
    elif hasattr(result, "__aenter__") or hasattr(result, "__enter__"):
        async with entered(result):
            return None
    return await done(result.any_leader() if hasattr(result, "any_leader") else result)


async def outcome_of(handle, part, name, arguments):
    async with entered(PARTS[part][1](handle) if part else nullcontext(handle)) as target:
        try:
            return await use(getattr(target, name)(**arguments))
        except Exception as error:
            return error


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
async def test_a_mistake_harms_only_its_caller(kind, part, name):
    parameters = parameters_of(getattr(PARTS[part][0] if part else CONNECTIONS[kind], name))
    made, usual = 0, None
    while True:
        async with connected(kind, Mailer if needs_a_class(part, name) else "kv", has_spare=True) as cluster:
            right = await right_arguments(cluster, part, name)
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
