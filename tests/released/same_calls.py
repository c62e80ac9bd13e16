"""Makes every call of a connection, or of ``open_raft``, with each lookalike of each argument.

It prints a JSON object with the outcome of each call: its result and the cluster's data afterwards, or the type of its
error. ``test_same_results.py`` runs it on a release and on the checkout::

    PYTHONPATH=../support python same_calls.py Client [PATTERN]
"""

import asyncio
import dataclasses
import inspect
import json
import logging
import os
import re
import sys
import tempfile
import warnings
from collections import Counter
from contextlib import chdir, suppress
from enum import Enum
from pathlib import Path
from random import Random

import msgspec
import trustme
from connections import connected
from every_call import CHANGE_THE_CLUSTER, calls_of, needs_a_class, outcome_of, parameters_of, right_arguments
from lookalikes import lookalikes
from mailer import Mailer

from raftkit_core import Config, Node, open_raft
from raftkit_core.clock import SystemClock
from raftkit_core.errors import Fatal, OutcomeUnknown, TransferFailed, WaitTimeout
from raftkit_core.kv.codec import KvCodec
from raftkit_core.storage.snapshot_format import SnapshotCheck
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.keys import ALL_KEYS
from raftkit_core.types.security import Security
from raftkit_http import Client, SyncClient

VARYING = re.compile(r"(^|_)(revision|index|id|token|term|at|seconds|session|receipt|cursor)(_|$)|(?<!ttl)_ms$")
"""Fields whose numbers depend on earlier calls or on time. Only their type is compared."""
REPORTS = {
    "AutopilotStatus",
    "DiscoveredNode",
    "EditPrepared",
    "LogId",
    "NodeEvent",
    "NodeReport",
    "NodeStatus",
    "RaftMetrics",
    "SessionsStatus",
}
"""Types of which most fields vary."""
CONFIG_FIELDS = re.compile("plain|None|cluster:|heartbeat_interval_ms:|freeze_gc:|max_clock_drift:")
"""One setting of each type."""
PREVENT_WAITS = ("from_revision", "follow")
"""With these, a watch has something to yield at once."""
CALL_SECONDS = float(os.environ.get("CALL_SECONDS", 30))
"""Some calls of a release hang, so the test gives it less. It then counts as a refusal."""


def described(value, name=""):
    """Return ``value`` as JSON data that is equal in two runs."""
    kind = type(value).__name__
    if isinstance(value, Exception):
        return {"error": kind}
    if kind in REPORTS or (VARYING.search(name) and value and type(value) in (int, float, str)):
        return kind
    if isinstance(value, Enum):
        return described(value.value)
    if kind == "Health":  # programs read its cluster, which is not a field
        value = {each: getattr(value, each) for each in ("is_ok", "state", "message", "warnings", "cluster")}
    elif isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    elif dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    match value:
        case str():
            return re.sub(r":\d{4,5}\b", ":PORT", value)
        case bytes() if value.startswith(b"raftkit-snapshot/"):  # it has random ids
            check = SnapshotCheck()
            check.feed(value)
            return f"an intact snapshot of {check.finish().header.machine}"
        case bytes() | bytearray() | memoryview():
            return repr(bytes(value))
        case float():
            return f"about {value:.1g}"
        case int() | None:
            return value
        case dict():
            return {described(key): described(each, key) for key, each in value.items()}
        case list() | tuple():
            items = [described(each) for each in value]
            return items[:1] if items and type(value[0]).__name__ in REPORTS else items
    return kind


# --- the methods of a connection --------------------------------------------------------------------------------------


async def state_of(raft, part, name):
    if needs_a_class(part, name):
        mailer = Mailer(raft, consistency="stale")
        return Counter(described(await mailer.jobs.counts()), sent=await mailer.count())
    records = (await raft.kv_range(consistency="stale")).records
    keys = {each.key: [each.value, each.lease and (await raft.lease_status(each.lease)).ttl_ms] for each in records}
    return {"keys": keys, "members": raft.metrics().value.membership.membership}


async def undo(cluster, part, name):
    admin = cluster.nodes["n1"].admin
    if name == "transfer_leader":
        while not cluster.nodes["n1"].is_leader:
            with suppress(TransferFailed, OutcomeUnknown):
                await admin.transfer_leader("n1")
    elif name == "set_autopilot":
        await admin.set_autopilot(None)
    elif name == "prepare_edit":
        await admin.prepare_edit(cancel=True)
    elif name == "set_priority":
        await admin.set_priority("n1", None)
    elif name in CHANGE_THE_CLUSTER.split():
        await admin.change_membership(["n1", "n2"])
        await admin.remove_nodes(["n3"])
    if not needs_a_class(part, name):
        await cluster.nodes["n1"].kv_delete_range(ALL_KEYS)


def variants(right):
    """Return a function that makes the value, by its label."""
    return {"plain": lambda: right, **dict(lookalikes(right))}


async def method_outcomes(cluster, part, name, made):
    raft = cluster.nodes["n1"]
    parameters = parameters_of(cluster.kind, part, name)
    given = [each for each, found in parameters.items() if found.default is found.empty or each in PREVENT_WAITS]
    if name == "lease_list":
        await asyncio.gather(*map(raft.lease_revoke, await raft.lease_list(limit=10**6)))
    right = await right_arguments(cluster, part, name, jobs=int(part == "jobs"))
    for parameter in parameters:
        for label in [each for each in variants(right[parameter]) if (part, name, parameter, each) not in made]:
            made.add((part, name, parameter, label))
            arguments = {each: right[each] for each in given} | {parameter: variants(right[parameter])[label]()}
            index = raft.metrics().value.last_log_index
            counts = await state_of(raft, part, name) if needs_a_class(part, name) else None
            seconds = 0.01 if (parameter, label) == ("from_revision", "None") else CALL_SECONDS
            for _ in range(5):  # a transfer may fail right after another
                found = await attempt(cluster.run(outcome_of(cluster.handle, part, name, arguments, seconds)))
                if name != "transfer_leader" or not isinstance(found, TransferFailed | OutcomeUnknown):
                    break
                await undo(cluster, part, name)
                await right_arguments(cluster, part, name)  # the data again
            if (part, name) == ("trigger", "transfer_leader") and not isinstance(found, Exception):
                with suppress(WaitTimeout):  # it returns before the transfer, and a follower ignores it
                    await raft.wait(2).current_leader("n2")
            if not isinstance(found, Exception):
                state = await state_of(raft, part, name)
                # A class is not emptied between calls, so its numbers grow.
                found = (
                    {"result": found, "state": state}
                    if counts is None
                    else {"result_id": found, "state": state - counts}
                )
            yield parameter, label, found
            if raft.metrics().value.last_log_index != index or name in ("prepare_edit", "transfer_leader"):
                await undo(cluster, part, name)
                right = await right_arguments(cluster, part, name, jobs=int(part == "jobs"))
    await undo(cluster, part, name)


async def connection_outcomes(kind, is_chosen):
    made = set()
    for has_class in False, True:
        chosen = [each for each in calls_of(kind) if is_chosen(".".join(each)) and needs_a_class(*each) == has_class]
        chosen.sort(key=lambda each: each[0] == "jobs" or each[1] == "call_command")  # others see an unchanged class
        while chosen:
            async with connected(kind, Mailer if has_class else "kv", has_spare=True) as cluster:
                with suppress(Fatal):  # an argument has stopped a node, so the rest gets another cluster
                    while chosen:
                        async for each in method_outcomes(cluster, *chosen[0], made):
                            yield ".".join(chosen[0]), *each
                        del chosen[0]


# --- open_raft and the constructors of clients ------------------------------------------------------------------------


def opening_arguments(url, folder):
    (folder / "raftkit.toml").write_text("[raft]\nheartbeat_interval_ms = 70\n")
    return {
        "node_id": "n1",
        "storage": "memory:",
        "network": url,
        "state_machine": "kv",
        "snapshots": "memory:",
        "config": Config(cluster="shop"),
        "data_dir": folder / "data",
        "initial_cluster": {"n1": Node(url, url, tags={"zone": "a"})},
        "plugins": [],
        "config_file": folder / "raftkit.toml",
        "group": "orders",
        "clock": SystemClock(),
        "entropy": Random(1),
        "instruments": [],
        "security": Security(allowed_hosts=("db.example",)),
        "lock_ttl": 20.0,
        "join": [url],
        "tags": {"priority": "2"},
        "services": [],
        "secret": "0123456789abcdef" * 2,
        "retry_writes": True,
        "autopilot": False,
    }


async def node_outcome(parameter, label):
    folder, (url,) = Path(tempfile.mkdtemp(dir=os.getcwd())), free_urls(1)
    right = opening_arguments(url, folder)
    arguments = {each: right[each] for each in ("node_id", "storage", "network", "data_dir", "initial_cluster")}
    arguments |= {"initial_cluster": None} if parameter == "join" else {}
    arguments[parameter] = variants(right[parameter])[label]()
    async with open_raft(**arguments) as raft:
        if arguments["initial_cluster"]:
            await raft.kv_put("key", b"1")
        if parameter == "tags" and label != "None":  # a node publishes them after its start
            await raft.wait(30).metrics(lambda now: "priority" in now.membership.membership.nodes["n1"].tags)
        status = await raft.status()
        members = [(each.id, each.voter, each.node) for each in status.members]  # the rest varies with time
        found = [status.id, status.cluster, raft.group, raft.config.heartbeat_interval_ms, members]
        return {"result": found, "state": sorted(name for _, _, names in os.walk(folder) for name in names)}


async def node_outcomes():
    right = opening_arguments("", Path())
    for parameter in inspect.signature(open_raft).parameters:
        labels = [each for each in variants(right[parameter]) if parameter != "config" or CONFIG_FIELDS.match(each)]
        seconds = 60 if parameter == "tags" else 30  # dozens of nodes start at once
        outcomes = await asyncio.gather(*(attempt(node_outcome(parameter, label), seconds) for label in labels))
        for label, outcome in zip(labels, outcomes, strict=True):
            yield ".open_raft", parameter, label, outcome


async def client_outcomes(owner):
    async with connected("leader") as cluster:
        right = client_arguments(cluster.addresses["n1"].peer, Path())
        for parameter in inspect.signature(owner).parameters:
            for label, make in variants(right[parameter]).items():
                arguments = {"endpoints": right["endpoints"], parameter: make()}
                yield f".{owner.__name__}", parameter, label, await attempt(client_outcome(owner, arguments))


async def opening_outcomes(is_chosen):
    for name, outcomes in {
        ".open_raft": node_outcomes(),
        ".Client": client_outcomes(Client),
        ".SyncClient": client_outcomes(SyncClient),
    }.items():
        if is_chosen(name):
            async for each in outcomes:
                yield each


def client_arguments(url, folder):
    (folder / "token").write_text("secret")
    trustme.CA().cert_pem.write_to_path(folder / "ca.pem")
    return {
        "endpoints": [url],
        "timeout": 20.0,
        "token": "secret",
        "token_file": folder / "token",
        "ca": folder / "ca.pem",
        "discover": False,
        "group": "default",
        "lock_ttl": 20.0,
        "retry_writes": True,
        "codec": KvCodec(),
        "secret": "0123456789abcdef" * 2,
    }


async def client_outcome(owner, arguments):
    def use(client):
        with client:
            client.kv_put("key", b"1")
            return client.kv_get("key")

    if owner is SyncClient:
        return {"result": await asyncio.to_thread(use, owner(**arguments))}
    async with owner(**arguments) as client:
        await client.kv_put("key", b"1")
        return {"result": await client.kv_get("key")}


async def attempt(call, seconds=CALL_SECONDS):
    try:
        async with asyncio.timeout(seconds):
            return await call
    except Exception as error:
        return error


async def main(kind, pattern=""):
    is_chosen = re.compile(pattern).search
    outcomes = opening_outcomes(is_chosen) if kind == "opening" else connection_outcomes(kind, is_chosen)
    return {
        f"{name.lstrip('.')}({parameter}={label})": described(each) async for name, parameter, label, each in outcomes
    }


if __name__ == "__main__":
    logging.disable()
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        print(json.dumps(asyncio.run(main(*sys.argv[1:]))))
