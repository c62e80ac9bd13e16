"""Embedded nodes and remote clients accept and refuse the same arguments of calls for keys, with the same words."""

import re
from datetime import timedelta
from itertools import product
from typing import Any

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.errors import BadCommand, BadRequest, LeaseNotFound, RaftError
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.keys import Compare, DeleteRange, If, KeyRange, Lease, PutRecord, Range
from raftkit_core.types.kv import Put
from raftkit_http import Client
from raftkit_http.client.base import HttpClusterClient

MISTAKES: list[tuple[Any, str]] = [
    (lambda on: on.kv_range(b"log/2024-05"), "keys must be a KeyRange, or one key as a str.*key.decode"),
    (lambda on: on.kv_range([]), "keys must be"),
    (lambda on: on.kv_range(Range(limit=0)), "limit must be a whole number from 1"),
    (lambda on: on.kv_range(Range(sort_by="size")), "sort_by must be one of 'key', 'value'"),
    (lambda on: on.kv_delete_range([]), "keys must be"),
    (lambda on: on.kv_delete_range([b"a"]), "keys must be"),
    (lambda on: on.kv_delete_range(Range("a")), "not a Range.*only the keys"),
    (lambda on: on.kv_if([], [If([], [DeleteRange(())])]), "keys must be"),
    (lambda on: on.kv_if([Compare("a", "value", "==", "v")]), "operand must be bytes.*encode"),
    (lambda on: on.kv_if([Compare("a", "version", ">=", 1)]), "operator must be one of '==', '!=', '<', '>'"),
    (lambda on: on.kv_if([], Put("a", b"")), "then must be a list of Put"),
    (lambda on: on.kv_if([], [PutRecord("a", b"", Lease(1, 1000))]), "lease must be.*lease.id"),
    (lambda on: on.read(If([Compare("a", "value", "==", "abcd")])), "operand must be bytes"),
    (lambda on: on.kv_put("a", b"", ttl=timedelta(seconds=30)), "ttl.*must be.*total_seconds"),
    (lambda on: on.kv_put(b"abc", b""), "key must be a str"),
    (lambda on: on.kv_delete(b"abc"), "key must be a str"),
    (lambda on: on.kv_cas("a", "abcd", b""), "expected must be bytes"),
    (lambda on: on.kv_cas("a", None, "abcd"), "value must be bytes"),
    (lambda on: on.kv_transaction([Put("a", b""), Put("b", "text")]), "Put: value must be bytes.*encode"),
    (lambda on: on.kv_transaction([Put("a", b"", "1")]), "if_revision must be a whole number from 0, not '1'"),
    (lambda on: on.kv_transaction([PutRecord("a", b"")]), "commands must be a list of Put, Delete, CompareAndSet"),
    (lambda on: on.lease_status("7"), "lease must be the id"),
    (lambda on: on.lease_keep_alive(None), "lease must be the id"),
    (lambda on: on.lease_list(limit=0), "limit must be"),
]


async def refusal(call: Any, handle: Any) -> str:
    with pytest.raises((BadCommand, BadRequest)) as raised:
        await call(handle)
    return f"{raised.value.code} {raised.value.message}; {raised.value.hint}"


@pytest.mark.slow
async def test_nodes_and_clients_treat_arguments_alike() -> None:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    async with (
        open_raft("n1", storage="memory:", network=url, initial_cluster={"n1": Node(url)}) as raft,
        Client([url], timeout=30) as client,
        HttpClusterClient([url], timeout=30) as plain,
    ):
        await client.kv_put("log/2024-05", b"x")
        for call, words in MISTAKES:
            embedded = await refusal(call, raft)
            assert re.search(words, embedded), embedded
            assert await refusal(call, client) == await refusal(call, plain) == embedded
        for handle in (raft, client, plain):
            lease = await handle.lease_grant(3600)
            await handle.kv_put("log/2025", b"", lease=lease)
            assert (await handle.kv_range(KeyRange("log/2024", "log/2025"))).count == 1
            assert (await handle.kv_range(KeyRange.of_prefix(b"log/"))).count == 2
            assert (await handle.lease_keep_alive(lease)).id == lease.id
            assert (await handle.lease_status(lease, keys=True)).keys == ("log/2025",)
            assert (await handle.lease_revoke(lease)).deleted == 1
            with pytest.raises(LeaseNotFound):
                await handle.lease_status(lease)


def test_bounds_are_text_or_bytes() -> None:
    assert KeyRange("ä", "b") == KeyRange("ä".encode(), bytearray(b"b"))
    with pytest.raises(TypeError, match="str or bytes, not int"):
        KeyRange(5)


def test_the_range_of_a_prefix_has_exactly_what_starts_with_it() -> None:
    words = [bytes(word) for length in range(4) for word in product(b"\0ab\xff", repeat=length)]
    for prefix, word in product(words, words):
        keys = KeyRange.of_prefix(prefix)
        assert (keys.start <= word and (keys.end is None or word < keys.end)) == word.startswith(prefix)


@pytest.mark.parametrize("call", ["kv_delete", "kv_delete_range", "kv_range"])
def test_a_result_without_a_key_is_false(raftkit_node, call):
    assert raftkit_node.kv_put("a", b"")
    assert raftkit_node.kv_put("a", b"")
    assert getattr(raftkit_node, call)("a")
    assert not getattr(raftkit_node, call)("b")


def test_a_key_that_is_not_text_is_not_just_missing(raftkit_node):
    with pytest.raises(RaftError, match="key must be str, not int"):
        raftkit_node.kv_get(7)
