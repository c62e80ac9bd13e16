"""Every route and frame that waits for a lock or a change checks the token again before it answers. One without a row
here fails the tests."""

import asyncio
from typing import get_args

import pytest
from guarded_nodes import Counters, Tokens, guarded_node, guarding
from served_gateway import b64

from raftkit_core.admin.tokens import revoke_token
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.testing.cluster import memory_cluster
from raftkit_http.api.openapi import path_of
from raftkit_http.etcd.routes import etcd_routes
from raftkit_http.routes.frames import PostPath
from raftkit_http.routes.table import served_routes

pytestmark = pytest.mark.slow

ROUTES = {f"{route.method} {path_of(route)}": route for route in served_routes(etcd_routes())}
POLLS = [
    name for name, route in ROUTES.items() if "wait_ms" in (*route.query, *getattr(route.body, "__struct_fields__", ()))
]
POLLS += [f"{kind} {path}" for kind in ("frame", "direct") for path in get_args(PostPath) if f"POST {path}" in POLLS]
NO_WAITS = {"GET /v1/ws", "GET /v1/snapshot", "GET /v1/state/export"}
"""A connection and the downloads. ``test_open_streams.py`` has them."""
STREAMS = [name for name, route in ROUTES.items() if route.long_lived and name not in NO_WAITS]

LOCK = "lock/mine/report"
WAIT_MS = 30_000


def edit(node, old, new):
    node.tokens.path.write_text(node.tokens.path.read_text().replace(old, new))


CHANGES = {
    "another is revoked": lambda node: revoke_token(node.tokens.path, "theirs"),
    "a further prefix": lambda node: edit(node, "prefix=mine", "prefix=mine prefix=more"),
    "revoked": lambda node: revoke_token(node.tokens.path, "mine"),
    "a lower role": lambda node: edit(node, "mine write", "mine read"),
    "another prefix": lambda node: edit(node, "prefix=mine", "prefix=more"),
}
HARMLESS = {"another is revoked", "a further prefix"}


def entering(session):
    return {"session": session, "serial": 1, "name": LOCK}


POLL_ROWS = {
    # The path and the body, by the session and the lock's revision; the changes after which a new request is served.
    "/v1/places": (lambda session, _: ("", entering(session) | {"wait_ms": WAIT_MS}), HARMLESS),
    "/v1/places/granted": (
        lambda session, _: ("", {"session": session, "wait_ms": WAIT_MS}),
        HARMLESS | {"another prefix"},  # a program keeps its locks
    ),
    "/v1/places/{name}": (
        lambda _, revision: (f"/v1/places/{LOCK}?after={revision}&wait_ms={WAIT_MS}", None),
        HARMLESS | {"a lower role"},
    ),
}
STREAM_ROWS = {
    # The token, the query, the body, and what shows a change.
    "/v1/watch": ("mine", "?prefix=mine/", None, b"event: put"),
    **{
        f"/{version}/watch": ("mine", "", {"create_request": {"key": b64("mine/key")}}, b"events")
        for version in ("v3", "v3beta")
    },
    "/v1/state/changes": ("backup", "", None, b"event: effect"),
}


def test_every_wait_has_a_row():
    assert {name.split()[1] for name in POLLS} == set(POLL_ROWS)
    assert {name.split()[1] for name in STREAMS} == set(STREAM_ROWS)


async def session_of(node, who):
    return (await node.ask(who, "POST", "/v1/sessions", {"ttl_ms": 600_000})).data["session"]


def send(node, who, method, path, body):
    if method in ("frame", "direct"):
        return asyncio.create_task(node.frame(who, path, body, is_direct=method == "direct"))
    return asyncio.create_task(node.ask(who, method, path, body))


async def poll_across(node, who, name, change):
    """Begin to wait for a lock, change the tokens, and free the lock. Return the response, and the fencing token."""
    method, path = name.split()
    session = await session_of(node, who)
    async with node.raft.lock(LOCK.removeprefix("lock/")):
        assert (await node.ask(who, "POST", "/v1/places", entering(session))).data["token"] == 0
        full_path, body = POLL_ROWS[path][0](session, (await NodeAccess(node.raft).line(LOCK)).revision)
        polling = send(node, who, method, full_path or path, body)
        await asyncio.sleep(0.2)
        assert not polling.done()
        change(node)
        assert node.access.refresh()
    reply = await polling
    (holder,) = (await NodeAccess(node.raft).line(LOCK)).holders
    return reply, str(holder.token)


def check_refused(name, reply, fencing_token):
    assert fencing_token not in reply.text
    assert "ACCESS_DENIED" in reply.text
    # An error would claim that the lock request has had no effect.
    assert (reply.status == 200) == name.endswith("/v1/places")


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("name", POLLS)
async def test_a_long_poll_tells_only_what_the_token_may_still_learn(tmp_path, name, change):
    async with guarded_node(Tokens(tmp_path)) as node:
        reply, fencing_token = await poll_across(node, "mine", name, CHANGES[change])
        if change in POLL_ROWS[name.split()[1]][1]:
            assert reply.status == 200
            assert fencing_token in reply.text
        else:
            check_refused(name, reply, fencing_token)


@pytest.mark.parametrize("name", [each for each in POLLS if not each.startswith("GET")])
async def test_a_token_that_is_restricted_during_the_wait_has_lost_its_session(tmp_path, name):
    async with guarded_node(Tokens(tmp_path)) as node:
        restrict = lambda node: edit(node, "\nadmin", " prefix=mine\nadmin")  # noqa: E731
        check_refused(name, *await poll_across(node, "write", name, restrict))


@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("name", STREAMS)
async def test_a_stream_shows_no_change_after_the_revocation(tmp_path, name, is_revoked):
    method, path = name.split()
    who, query, body, sign = STREAM_ROWS[path]
    options = {"state_machine": Counters} if who == "backup" else {}
    async with (
        guarded_node(Tokens(tmp_path), **options) as node,
        node.http.request(method, node.url + path + query, json=body, headers=node.headers(who)) as stream,
    ):
        assert stream.status == 200
        await asyncio.sleep(0.2)
        revoke_token(node.tokens.path, who if is_revoked else "theirs")
        assert node.access.refresh()
        await (Counters(node.raft).mine_add() if options else node.raft.kv_put("mine/key", b""))
        received = await asyncio.wait_for(stream.content.readuntil(sign), 30)
        assert received.endswith(sign) != is_revoked


@pytest.mark.parametrize("method", ["POST", "frame", "direct"])
async def test_a_proposed_write_gets_its_true_outcome(tmp_path, method):
    async with memory_cluster(["n1", "n2"]) as cluster, guarding(await cluster.leader(), Tokens(tmp_path)) as node:
        body = entering(await session_of(node, "write")) | {"wait_ms": WAIT_MS}
        last = node.raft.metrics().value.last_log_index
        cluster.hub.isolate(node.raft.id)
        writing = send(node, "write", method, "/v1/places", body)
        await node.raft.wait(30).metrics(lambda each: each.last_log_index > last, "the proposal")
        revoke_token(node.tokens.path, "write")
        assert node.access.refresh()
        assert not writing.done()
        cluster.hub.heal()
        reply = await writing
        (holder,) = (await NodeAccess(node.raft).line(LOCK)).holders
        assert reply.status == 200
        assert str(holder.token) in reply.text
