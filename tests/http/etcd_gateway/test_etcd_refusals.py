"""What the gateway cannot serve gets an explicit error in etcd's form, and changes nothing."""

import asyncio
from typing import Any

import pytest
from counting import Counter
from served_gateway import EVERY_KEY, b64, gateway

from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.types.kv import KV_NEW_IN, Put
from raftkit_http.etcd import keys
from raftkit_http.etcd.requests import DeleteRangeRequest, PutRequest, TxnRequest, decode_request
from raftkit_http.server.grpc_refusal import HTTP2_PREFACE

pytestmark = pytest.mark.slow

KEY = {"key": b64("a")}
BINARY = {"key": b64(b"\xff")}
PUT = {"request_put": KEY}

UNSUPPORTED: list[tuple[str, Any, str]] = [
    ("kv/put", BINARY, "not UTF-8"),
    ("kv/put", {"key": "name", "value": "test"}, "base64"),
    ("kv/range", BINARY, "not UTF-8"),
    ("kv/deleterange", BINARY, "not UTF-8"),
    ("kv/txn", {"compare": [BINARY], "failure": [PUT]}, "not UTF-8"),
    ("watch", {"create_request": BINARY}, "not UTF-8"),
    ("kv/txn", {"success": [PUT, {"request_range": KEY | {"revision": 1}}]}, "at a revision"),
    ("lease/grant", {"TTL": 60, "ID": 7}, "lease ids"),
    ("watch", {"cancel_request": {}}, "create_request"),
    ("watch", {"progress_request": {}}, "create_request"),
    *((path, {}, path) for path in ("maintenance/defragment", "lock/lock", "cluster/member/add", "auth/enable")),
]
INVALID: list[tuple[str, Any, str]] = [
    ("kv/put", b"{", "JSON"),
    ("kv/put", b"[]", "object"),
    ("kv/put", b'{"key": "YQ==", "key": "Yg=="}', "twice"),
    ("kv/put", {"key": "a"}, "base64"),
    ("kv/put", KEY | {"value": "eHh4 eHh4"}, "base64"),
    ("kv/put", {"key": 5}, "key"),
    ("kv/put", {"key": b64("k" * 4097)}, "4096"),
    ("kv/put", KEY | {"lease": "one"}, "lease"),
    ("kv/put", KEY | {"lease": 2**63}, "lease"),
    ("kv/range", KEY | {"limit": 1.5}, "limit"),
    ("kv/range", KEY | {"sort_order": "UP"}, "NONE, ASCEND, DESCEND"),
    ("kv/txn", {"compare": [KEY | {"target": 9}]}, "target"),
    ("kv/txn", {"success": [PUT | {"request_range": KEY}]}, "more than one request"),
    ("kv/txn", b'{"success": [{"request_txn": ' * 20 + b"{}" + b"}]}" * 20, "nested"),
    ("kv/txn", {"success": [PUT, {"request_delete_range": EVERY_KEY}]}, "duplicate key"),
    ("lease/keepalive", b'{"ID": 4}{"ID": 5}', "one JSON object"),
    ("watch", {"create_request": KEY | {"filters": ["ALL"]}}, "NOPUT"),
]


@pytest.mark.parametrize(
    ("cases", "expected"), [(UNSUPPORTED, (501, 12)), (INVALID, (400, 3))], ids=["unsupported", "invalid"]
)
async def test_a_refusal_names_its_reason(cases: list[tuple[str, Any, str]], expected: tuple[int, int]) -> None:
    async with gateway() as node:
        for path, body, words in cases:
            status, error = await node.post(path, body)
            assert (status, error.get("code")) == expected, (path, words, error)
            assert words in error["message"]
            assert error["error"] == error["message"]
        assert "kvs" not in await node.ok("kv/range", EVERY_KEY)
        assert "leases" not in await node.ok("lease/leases")


async def test_a_lease_that_was_never_granted_is_not_found() -> None:
    async with gateway() as node:
        for lease in (-(2**63), -1, 1, 2**63 - 1):
            for path, body in (("kv/put", KEY | {"lease": lease}), ("lease/revoke", {"ID": lease})):
                status, error = await node.post(path, body)
                assert (status, error["code"], error["error"]) == (404, 5, "etcdserver: requested lease not found")
            assert "TTL" not in (await node.ok("lease/keepalive", {"ID": lease}))["result"]
            assert (await node.ok("lease/timetolive", {"ID": lease}))["TTL"] == "-1"


async def test_a_request_beyond_a_limit_is_refused_with_the_words_that_clients_match() -> None:
    large, read = KEY | {"value": b64(bytes(1_100_000))}, {"request_range": KEY}
    puts = [{"request_put": {"key": b64(str(number))}} for number in range(129)]
    requests = {
        "request is too large": [
            ("kv/put", large),
            ("kv/put", KEY | {"value": b64(bytes(2_000_000))}),
            ("kv/txn", {"success": [{"request_put": large}]}),
            ("kv/range", {"key": b64(bytes(20_000))}),
        ],
        "too many operations in txn request": [
            ("kv/txn", {"success": puts}),
            ("kv/txn", {"failure": [read] * 129}),
            ("kv/txn", {"compare": [KEY] * 129, "success": [PUT]}),
            ("kv/txn", {"success": [{"request_txn": {"success": [read] * 128}}] * 9}),
            ("kv/txn", {"success": [{}] * 20_000}),
        ],
    }
    async with gateway() as node:
        for words, cases in requests.items():
            for path, body in cases:
                status, error = await node.post(path, body)
                assert (status, error["code"], error["error"]) == (400, 3, f"etcdserver: {words}")


async def test_v3beta_and_unknown_query_parameters_are_not_refused() -> None:
    async with gateway() as node:
        large = KEY | {"value": b64(bytes(500_000))}
        async with node.http.post(f"{node.url}/v3beta/kv/put?pretty&x=%FF&x=2", json=large) as response:
            assert response.status == 200
        async with node.http.get(f"{node.url}/health?exclude=NOSPACE") as response:
            assert response.status == 200
        assert (await node.ok("kv/range?serializable=1", KEY))["kvs"][0]["value"] == large["value"]
        assert (await node.post("kv/range?pretty&timeout_ms=soon", KEY))[0] == 400


async def test_a_revision_can_be_read_and_watched_until_it_is_compacted() -> None:
    async def refusal(path: str, body: Any) -> str:
        status, error = await node.post(path, body)
        assert (status, error["code"]) == (400, 11)
        return error["error"].removeprefix("etcdserver: mvcc: required revision ")

    async with gateway() as node:
        first, second, last = [(await node.raft.kv_put("a", value)).revision for value in (b"1", b"2", b"3")]
        old = await node.ok("kv/range", KEY | {"revision": first})
        assert (old["kvs"][0]["value"], old["header"]["revision"]) == (b64("1"), str(last))
        for path in ("kv/range", "kv/compaction"):
            assert await refusal(path, KEY | {"revision": last + 100}) == "is a future revision"

        await node.ok("kv/compaction", {"revision": second, "physical": True})
        assert await refusal("kv/compaction", {"revision": second}) == "has been compacted"
        assert await refusal("kv/range", KEY | {"revision": first}) == "has been compacted"
        assert (await node.ok("kv/range", KEY | {"revision": second}))["kvs"][0]["value"] == b64("2")
        async with node.watch(KEY | {"start_revision": first}) as documents:
            assert [each.get("compact_revision") async for each in documents] == [None, str(second)]
        assert (await node.raft.kv_range("a", revision=first)).records[0].value == b"1"

        await node.raft.write_many([Put("large", bytes(1_000_000))] * 18, timeout=60)
        assert await refusal("kv/range", KEY | {"revision": last}) == "has been compacted"


@pytest.mark.parametrize(("bound", "value"), [("MAX_RANGE_KEYS", 3), ("MAX_LIST_BYTES", 250)])
async def test_a_range_too_large_for_one_response_is_refused_rather_than_cut(
    monkeypatch: pytest.MonkeyPatch, bound: str, value: int
) -> None:
    monkeypatch.setattr(keys, bound, value)
    async with gateway() as node:
        for name in "abcde":
            await node.raft.kv_put(name, bytes(100))
        for limit in (0, 4):
            status, error = await node.post("kv/range", EVERY_KEY | {"limit": limit})
            assert (status, error["code"]) == (429, 8)
        page = await node.ok("kv/range", EVERY_KEY | {"limit": 2})
        assert (len(page["kvs"]), page["more"], page["count"]) == (2, True, "5")
        assert (await node.ok("kv/range", EVERY_KEY | {"count_only": True}))["count"] == "5"


async def test_a_cluster_without_keys_says_so() -> None:
    async with gateway(state_machine=f"import:{Counter.__module__}:Counter") as node:
        for path in ("kv/range", "kv/put", "kv/txn", "lease/grant", "lease/keepalive", "lease/leases", "watch"):
            status, error = await node.post(path, KEY)
            assert (status, error["code"]) == (412, 9)
            assert "has no keys" in error["message"]


async def test_a_machine_below_level_3_says_so() -> None:
    class Level2(KvStateMachine):
        new_in = KV_NEW_IN

    async with gateway(state_machine=Level2()) as node:
        for path in ("kv/range", "kv/put", "lease/grant", "lease/keepalive", "watch"):
            status, error = await node.post(path, KEY | {"create_request": KEY})
            assert (status, error["code"]) == (412, 9)
            assert "level 3" in error["message"]


async def test_a_grpc_call_gets_the_status_unimplemented() -> None:
    empty_settings, headers_of_stream_1 = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]), bytes([0, 0, 1, 1, 4, 0, 0, 0, 1, 0x83])
    async with gateway() as node:
        reader, writer = await asyncio.open_connection("127.0.0.1", int(node.url.rpartition(":")[2]))
        writer.write(HTTP2_PREFACE + empty_settings)
        assert await reader.readexactly(9) == empty_settings
        writer.write(headers_of_stream_1)
        assert b"\x0bgrpc-status\x0212" in await reader.readuntil(b"raftkit does not support gRPC")
        writer.close()
        await writer.wait_closed()


def test_line_breaks_in_base64_are_ignored_as_in_etcd() -> None:
    assert decode_request(rb'{"key": "Y\nQ=\n=", "value": "eHh4\r\neA==\n"}', PutRequest) == PutRequest(b"a", b"xxxx")
    nested = decode_request(rb'{"success": [{"requestDeleteRange": {"rangeEnd": "Yg==\n"}}]}', TxnRequest)
    assert nested.success[0].request_delete_range == DeleteRangeRequest(range_end=b"b")
