"""Ranges, conditional transactions and leases over HTTP. An embedded node is the judge of what clients must get."""

import asyncio
import re
from pathlib import Path

import aiohttp
import pytest
from library_nodes import cluster

from raftkit_core.errors import BadRequest, Compacted, LeaseNotFound, QuorumNotEnough, RaftError, TooManyKeys
from raftkit_core.types.keys import Compare, DeleteRange, If, KeyRange, PutRecord, Range, RangeResult
from raftkit_core.types.kv import Delete, Put
from raftkit_http import Client, SyncClient
from raftkit_http.client.base import HttpClusterClient

ALL = KeyRange()


async def story(writer, reader) -> list:
    """Make every kind of call, and return the results and the codes of the errors."""
    lease = (await writer.lease_grant(3600)).id
    nested = If([Compare("b", "value", "==", b"\xff")], [Range(ALL, keys_only=True)])
    calls = [
        lambda: writer.kv_put("a", b"1", lease=lease),
        lambda: writer.kv_put("b", b"\xff", ttl=3600),
        lambda: writer.kv_put("c", b"", lease=lease + 100),
        lambda: writer.kv_put("a", b"2", ttl=3600, if_revision=0),
        lambda: writer.kv_if([Compare("c", "version", "==", 0)], [Put("c", b""), nested]),
        lambda: writer.kv_if(
            [Compare(ALL, "lease", ">", 0)], [Delete("a")], [PutRecord("a", b"3", None, previous=True)]
        ),
        lambda: reader.kv_range("b"),
        lambda: reader.kv_range(KeyRange(b"a\xff", b"\xff"), consistency="lease"),
        lambda: reader.kv_range(Range(ALL, limit=2, sort_by="version", descending=True, keys_only=True)),
        lambda: reader.kv_range(Range(ALL, count_only=True)),
        lambda: reader.lease_list(after=lease, limit=1),
        lambda: writer.kv_delete_range(KeyRange(b"b"), previous=True, limit=1),
        lambda: writer.lease_revoke(lease),
        lambda: writer.lease_revoke(lease),
        lambda: reader.lease_keep_alive(lease),
        lambda: reader.lease_status(lease),
        lambda: reader.kv_range(),
    ]
    results = []
    for call in calls:
        try:
            results.append(await call())
        except RaftError as error:
            results.append(error.code)
    return results


@pytest.mark.slow
@pytest.mark.real_io
async def test_pages_at_one_revision_hide_later_changes(tmp_path: Path) -> None:
    async with cluster(tmp_path, machine="kv") as nodes, Client([nodes.urls["n1"]], timeout=30) as client:
        await client.kv_transaction([Put(key, b"old") for key in "acd"])
        whole, first = await client.kv_range(), await client.kv_range(Range(limit=1))
        last = (await client.kv_transaction([Put("b", b"new"), Delete("c"), Put("d", b"new")]))[0].revision
        for reader in (client, nodes.rafts["n1"]):
            rest = await reader.kv_range(ALL.after("a"), revision=first.revision, consistency="stale")
            assert rest == RangeResult(first.revision, whole.records[1:], 2)
            with pytest.raises(BadRequest, match=f"revision {last + 100} is in the future"):
                await reader.kv_range(revision=last + 100)
            for wrong in (0, "3", True):
                with pytest.raises(BadRequest, match="revision must be a whole number from 1"):
                    await reader.kv_range(revision=wrong)

        await nodes.rafts["n1"].write_many([Put("large", bytes(1_000_000))] * 18, timeout=60)
        with pytest.raises(Compacted) as refused:
            await client.kv_range("a", revision=first.revision)
        assert (await client.kv_range("a", revision=refused.value.oldest - 1)).records == first.records


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.thorough
async def test_a_stale_read_of_a_later_revision_says_why_it_needs_a_leader(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, machine="kv") as nodes, Client([nodes.urls["n1"]], discover=False) as client:
        await client.kv_put("a", b"1")
        await nodes.stop("n2")
        with pytest.raises(QuorumNotEnough, match="n1 has not reached revision 999") as refused:
            await client.kv_range(revision=999, consistency="stale", timeout=3)
        assert "stale" not in refused.value.hint


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.thorough
async def test_every_client_gets_what_an_embedded_node_gets(tmp_path: Path) -> None:
    stories = []
    for way in ("embedded", "requests", "pipelined", "session"):
        async with cluster(tmp_path / way, machine="kv") as nodes:
            raft, urls = nodes.rafts["n1"], [nodes.urls["n1"]]
            async with Client(urls) as client, HttpClusterClient(urls) as plain, client.open_session(3600) as session:
                writer = {"embedded": raft, "requests": plain, "pipelined": client, "session": session}[way]
                told = await story(writer, client if writer is session else writer)
                base = raft.machine.cluster_id_base
                stories.append([re.sub(r"\d{16}", lambda id, base=base: str(int(id[0]) - base), str(x)) for x in told])
    assert [each for each in stories[0] if each.isupper()] == [
        "LEASE_NOT_FOUND",
        "PRECONDITION_FAILED",
        *["LEASE_NOT_FOUND"] * 3,
    ]
    assert stories[1:] == [stories[0]] * 3


@pytest.mark.process
async def test_a_key_expires_and_a_lease_is_kept_through_a_follower(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, machine="kv") as nodes:
        with SyncClient([nodes.urls[nodes.followers[0]]], discover=False, timeout=30) as client:

            def work() -> None:
                lease = client.lease_grant(3600).id
                client.kv_put("kept", b"", lease=lease)
                put = client.kv_put("brief", b"", ttl=0.1)
                event = next(client.watch("brief", from_revision=put.revision + 1))
                assert (event.value, client.lease_keep_alive(lease).ttl_ms) == (None, 3_600_000)
                assert client.lease_status(lease, keys=True).keys == ("kept",)
                with pytest.raises(LeaseNotFound):
                    client.lease_keep_alive(put.revision)

            await asyncio.to_thread(work)


@pytest.mark.process
async def test_a_range_is_never_cut_short_in_silence_and_large_results_arrive(tmp_path: Path) -> None:
    async with cluster(tmp_path, machine="kv") as nodes, Client([nodes.urls["n1"]], timeout=60) as client:
        await nodes.rafts["n1"].write_many([Put(f"{number}", b"v" * 1_000_000) for number in range(10)], timeout=60)
        with pytest.raises(TooManyKeys, match="the range has 10 keys"):
            await client.kv_range()
        page = await client.kv_range(Range(limit=10))
        assert (len(page.records), page.more) == (9, True)
        results = await asyncio.gather(*(client.kv_if([], [Range()]) for _ in range(4)))
        assert [len(result.results[0].records) for result in results] == [10] * 4
        assert len((await client.write(DeleteRange(ALL, previous=True)))["previous"]) == 10


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("/v1/delete-range", {}, "exactly one of key, prefix, and start or end"),
        ("/v1/range", {"prefix": "a", "end": "b"}, "exactly one of key, prefix, and start or end"),
        ("/v1/if", {"then": [{}]}, "exactly one of put, delete, range and if"),
        ("/v1/if", {"compares": [{"key": "a", "field": "version", "operand": "1"}]}, "must be a number"),
        ("/v1/if", {"compares": [{"key": "a", "field": "value", "operand": 1}]}, "must be text"),
        ("/v1/if", {"then": [{"put": {"key": "a", "value": "", "ttl_ms": 1000}}]}, "unknown field `ttl_ms`"),
        ("/v1/transaction", {"commands": [{"put": {"key": "a", "value": "", "lease": 2}}]}, "unknown field `lease`"),
        ("/v1/write", {"put": {"key": "a", "value": "", "ttl_ms": 0}}, ">= 100"),
        ("/v1/write", {"put": {"key": "a", "value": "", "ttl_ms": 1000, "lease": 2}}, "not both"),
    ],
)
async def test_an_unclear_request_is_refused(api_node, path: str, body: dict, message: str) -> None:
    async with api_node() as node:
        status, answer = await node.ask("POST", path, json=body)
        assert (status, node.written) == (400, [])
        assert message in answer["error"]["message"]


@pytest.mark.real_io
async def test_a_nested_transaction_in_json_is_applied_once_in_a_session(tmp_path: Path) -> None:
    inner = {"compares": [{"key": "a", "field": "value", "operand_b64": "/w=="}], "then": [{"delete": {"key": "a"}}]}
    body = {"then": [{"range": {"prefix": "", "keys_only": True}}, {"if": inner}]}
    async with cluster(tmp_path, machine="kv") as nodes, Client([nodes.urls["n1"]]) as client:
        revision = (await client.kv_put("a", b"\xff")).revision
        async with client.open_session() as session, aiohttp.ClientSession() as http:
            headers = {"Raftkit-Session": session.token, "Raftkit-Serial": "1"}
            for _ in range(2):
                async with http.post(f"{nodes.urls['n1']}/v1/if", json=body, headers=headers) as response:
                    read, nested = (await response.json())["data"]["results"]
                assert read["range"]["records"] == [
                    {"key": "a", "revision": revision, "create_revision": revision, "version": 1, "lease": 0}
                ]
                assert (nested["if"]["succeeded"], nested["if"]["results"][0]["delete"]["deleted"]) == (True, 1)


@pytest.mark.real_io
async def test_only_a_small_range_is_packed_and_only_on_request(tmp_path: Path) -> None:
    asking = {"Raftkit-Packed-Records": "1"}
    async with cluster(tmp_path, machine="kv") as nodes, aiohttp.ClientSession(nodes.urls["n1"]) as http:
        for size, headers, is_packed in [(1, asking, True), (1, {}, False), (100_000, asking, False)]:
            await nodes.rafts["n1"].kv_put("k", bytes(size), timeout=30)
            async with http.post("/v1/range", json={"key": "k"}, headers=headers) as response:
                data = (await response.json())["data"]
            assert ("records_b64" in data, len(data["records"])) == (is_packed, 0 if is_packed else 1)
