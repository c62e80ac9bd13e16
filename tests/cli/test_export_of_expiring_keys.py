"""An export lists each lease about once, and still notices the leases that end while it runs."""

import io
import json
from random import Random

import pytest
from served_gateway import gateway

from raftkit_cli.remote import key_ranges, key_transfer, lease_ttls
from raftkit_core.types.keys import PutRecord
from raftkit_http import Client

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(key_transfer, "Meter", lambda out: lambda progress: None)
    monkeypatch.setattr(key_ranges, "MAX_KEYS_AT_ONCE", 40)
    monkeypatch.setattr(lease_ttls, "LISTED_LEASES", 20)


async def exported(client):
    await key_transfer.export_keys(client, "", "linearizable", file := io.BytesIO(), None)
    return {line["key"]: (line["value"], line.get("ttl_ms")) for line in map(json.loads, file.getvalue().splitlines())}


async def test_each_lease_is_listed_once_whatever_the_order_of_its_keys(monkeypatch):
    async def counted(self, **options):
        listed.extend(found := await lease_list(self, **options))
        return found

    listed, lease_list = [], Client.lease_list
    monkeypatch.setattr(Client, "lease_list", counted)
    ttls = {f"{number:03}": 600_000 + number for number in Random(1).sample(range(400), 400)}
    async with gateway() as node, Client([node.url], timeout=30) as client:
        await node.raft.write_many([PutRecord(key, b"v", ttl_ms=ttl_ms) for key, ttl_ms in ttls.items()])
        assert await exported(client) == {key: ("v", ttl_ms) for key, ttl_ms in ttls.items()}
    assert len(listed) == len(ttls)


async def test_a_lease_that_ends_after_it_was_listed_is_noticed(monkeypatch):
    async def then_change(self, **options):
        found = await lease_list(self, **options)
        if ending.id in [each.id for each in found]:
            await raft.lease_revoke(ending)
            await raft.kv_put("renewed", b"new", ttl=900)
            await raft.kv_put("moved", b"new")
        return found

    lease_list = Client.lease_list
    monkeypatch.setattr(Client, "lease_list", then_change)
    monkeypatch.setattr(key_ranges, "MAX_KEYS_AT_ONCE", 2)
    async with gateway() as node, Client([node.url], timeout=30) as client:
        raft = node.raft
        first, ending, lasting = [await raft.lease_grant(seconds) for seconds in (600, 700, 800)]
        for key, lease in ("a", first), ("b", None), ("expired", ending), ("moved", lasting), ("same", first):
            await raft.kv_put(key, b"old", lease=lease)
        await raft.kv_put("renewed", b"old", ttl=600)
        assert await exported(client) == {
            "a": ("old", 600_000),
            "b": ("old", None),
            "moved": ("old", 800_000),
            "renewed": ("new", 900_000),
            "same": ("old", 600_000),
        }
