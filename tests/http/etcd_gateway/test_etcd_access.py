"""The gateway is off by default, and has the tokens, roles, TLS, host checks and limits of the native API."""

import ssl
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from served_gateway import EVERY_KEY, b64, gateway, single_node

from raftkit_core.admin.tokens import new_token, revoke_token
from raftkit_core.errors import BadAdapterUrl
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.security import Security
from raftkit_http.api.middleware import ApiLimits
from raftkit_http.etcd.routes import etcd_routes
from raftkit_http.protocol.settings import HttpSettings
from raftkit_http.server.access import FAILURES_BURST, Access

pytestmark = pytest.mark.slow

KEY = {"key": b64("a")}
WRITING = {
    "kv/put",
    "kv/deleterange",
    "kv/compaction",
    "lease/grant",
    "lease/keepalive",
    "lease/revoke",
    "kv/lease/revoke",
}


async def test_without_the_setting_the_error_says_how_to_switch_it_on() -> None:
    (url,) = free_urls(1)
    async with single_node(url), aiohttp.ClientSession() as http:
        for method, path in (("GET", "/version"), ("POST", "/v3/kv/range"), ("POST", "/v3beta/kv/range")):
            async with http.request(method, url + path) as response:
                assert response.status == 404
                assert "--etcd-api" in (await response.json())["error"]["hint"]


def test_the_setting_is_true_or_false() -> None:
    assert not HttpSettings.parse("http://127.0.0.1:7401?etcd_api=false").etcd_api
    with pytest.raises(BadAdapterUrl, match="etcd_api must be true or false"):
        HttpSettings.parse("http://127.0.0.1:7401?etcd_api=maybe")


async def test_an_embedded_node_serves_it_over_tls_at_its_address_for_clients(authority: Any) -> None:
    peers, clients = (url.replace("http", "https") for url in free_urls(2))
    tls = ssl.create_default_context(cafile=authority.ca_file)
    network = f"{peers}?clients={clients}&etcd_api=true"
    async with (
        single_node(peers, network=network, security=authority.node("n1")) as raft,
        aiohttp.ClientSession(clients, connector=aiohttp.TCPConnector(ssl=tls)) as http,
    ):
        await raft.wait(60).metrics(lambda now: now.membership.membership.nodes["n1"].client is not None)
        async with http.get("/version") as response:
            assert await response.json() == {"etcdserver": "3.4.0", "etcdcluster": "3.4.0"}
        async with http.post("/v3/cluster/member/list") as response:
            listed = await response.json()
        assert listed["members"] == [
            {"ID": listed["header"]["member_id"], "name": "n1", "peerURLs": [peers], "clientURLs": [clients]}
        ]
        async with http.post("/v3/kv/put", json=KEY | {"value": b64("1")}) as response:
            assert response.status == 200
        assert (await raft.kv_get("a")).value == b"1"


async def test_every_route_with_data_needs_a_token_and_writes_need_the_role_write(tmp_path: Path) -> None:
    reader, writer = (new_token(tmp_path / "tokens", role, role) for role in ("read", "write"))
    paths = {route.path.split("/", 2)[2] for route in etcd_routes() if route.method == "POST"}
    async with gateway(access=Access(Security(tokens=tmp_path / "tokens"))) as node:
        for path in sorted(paths - {"auth/authenticate"}):
            status, error = await node.post(path, KEY)
            assert (status, error["code"], error["error"]) == (401, 16, "etcdserver: invalid auth token"), path
            status, document = await node.post(path, KEY, Authorization=reader)
            assert ((status, document.get("code")) == (403, 7)) == (path in WRITING), path
            assert (await node.post(path, KEY, Authorization=writer))[0] not in (401, 403), path


async def test_a_transaction_needs_the_role_write_only_if_any_branch_writes(tmp_path: Path) -> None:
    token = new_token(tmp_path / "tokens", "app", "read")
    async with gateway(access=Access(Security(tokens=tmp_path / "tokens"))) as node:
        revision = (await node.raft.kv_put("a", b"1")).revision
        response = await node.ok("kv/txn", {"success": [{"request_range": KEY}]}, Authorization=token)
        assert response["responses"][0]["response_range"]["count"] == "1"
        assert node.raft.metrics().value.last_log_index == revision
        for operation in ("request_put", "request_delete_range"):
            body = {"failure": [{"request_txn": {"failure": [{operation: KEY}]}}]}
            assert (await node.post("kv/txn", body, Authorization=token))[0] == 403


async def test_the_token_may_come_in_three_forms_but_only_to_the_gateway(tmp_path: Path) -> None:
    token = new_token(tmp_path / "tokens", "app", "read")
    async with gateway(access=Access(Security(tokens=tmp_path / "tokens"))) as node:
        for header in (token, f"Bearer {token}", f"Basic {b64(f'anybody:{token}')}"):
            await node.ok("kv/range", KEY, Authorization=header)
            async with node.http.get(f"{node.url}/v1/kv", headers={"Authorization": header}) as response:
                assert response.status == (200 if header.startswith("Bearer") else 401)
        for header in (token[:-1], f"Digest {token}", "Basic !", f"Basic {b64(bytes([255]))}", f"Basic {b64(token)}"):
            assert (await node.post("kv/range", KEY, Authorization=header))[0] == 401


async def test_a_login_takes_a_token_as_the_password_and_limits_wrong_ones(tmp_path: Path) -> None:
    token = new_token(tmp_path / "tokens", "app", "read")
    async with gateway(access=Access(Security(tokens=tmp_path / "tokens"))) as node:
        login = await node.ok("auth/authenticate", {"name": "anybody", "password": token})
        await node.ok("kv/range", KEY, Authorization=login["token"])
        refusals = [await node.post("auth/authenticate", {"password": "wrong"}) for _ in range(3 * FAILURES_BURST)]
        assert refusals[0][0] == 400
        assert refusals[0][1]["error"] == "etcdserver: authentication failed, invalid user ID or password"
        assert 429 in dict(refusals)


async def test_without_tokens_a_login_says_that_none_is_needed() -> None:
    async with gateway() as node:
        status, error = await node.post("auth/authenticate", {"name": "a", "password": "b"})
        assert (status, error["code"], error["error"]) == (412, 9, "etcdserver: authentication is not enabled")


async def test_a_watch_ends_when_its_token_is_revoked(tmp_path: Path) -> None:
    token = new_token(tmp_path / "tokens", "app", "read")
    new_token(tmp_path / "tokens", "other", "read")
    access = Access(Security(tokens=tmp_path / "tokens"))
    async with gateway(access=access) as node, node.watch(EVERY_KEY, Authorization=token) as documents:
        assert (await anext(documents))["created"]
        revoke_token(tmp_path / "tokens", "app")
        assert access.refresh()
        await node.raft.kv_put("secret", b"1")
        assert [document["error"]["grpc_code"] async for document in documents] == [16]


async def test_requests_of_other_sites_are_refused() -> None:
    async with gateway() as node:
        for headers in ({"Host": "elsewhere.example"}, {"Origin": "http://elsewhere.example"}, {"Origin": "null"}):
            status, error = await node.post("kv/put", KEY, **headers)
            assert (status, error["code"]) == (403, 7)
        assert await node.raft.kv_get("a") is None


async def test_requests_and_watches_count_towards_the_limits_of_the_node() -> None:
    async with gateway(ApiLimits(max_requests=0, max_watches=1)) as node, node.watch(KEY) as documents:
        await anext(documents)
        for path, body in (("kv/put", KEY), ("watch", {"create_request": KEY})):
            status, error = await node.post(path, body)
            assert (status, error["code"]) == (503, 14)
        async with node.http.get(f"{node.url}/v1/watch") as response:
            assert response.status == 503
