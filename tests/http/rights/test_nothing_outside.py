"""A restricted token neither reads nor changes anything outside its prefixes, whatever it sends.

Two nodes differ only in the data outside the prefixes. They get the same random requests, and must give the same
responses, so nothing of that data has leaked: not through a count, a comparison or an error either.
``--seeds 0:200`` runs more seeds.
"""

import re
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from guarded_nodes import Guarded, Tokens, guarded_node
from seeding import seeds
from served_gateway import b64

from raftkit_core.types.keys import Compare, DeleteRange, Grant, If, KeyRange, Owned, PutRecord, Range, Revoke
from raftkit_core.types.kv import CompareAndSet, Delete, Put, Transaction

pytestmark = pytest.mark.slow

PREFIXES = ("b/", "d", "é\U0001f600")
INSIDE = ["b/", "b/1", "b/2", "b/\U0010ffff", "d", "d/1", "dz", "é\U0001f600", "é\U0001f600x"]
OUTSIDE = ["a", "b", "b.", "b0", "c", "D", "e", "é", "é\U0001f601", "\U0010ffff"]
REQUESTS = 300
LONG_MS = 3_600_000


class Requests:
    """Random requests, mostly near the edges of the prefixes. They name the leases of the ``node`` at hand."""

    def __init__(self, seed: int, node: Guarded, leases: list[int]) -> None:
        self.random = Random(seed)
        self.node = node
        self.leases = leases

    def key(self) -> str:
        return self.random.choice(INSIDE if self.random.random() < 0.85 else OUTSIDE)

    def range(self) -> KeyRange:
        start, other = self.key().encode(), self.key().encode()
        whole = KeyRange.of_prefix(self.random.choice(PREFIXES))
        near = [KeyRange(whole.start, whole.end + b"\0"), KeyRange(whole.start[:-1], whole.end), KeyRange(start, None)]
        return self.random.choice([whole, whole, whole, KeyRange.of_prefix(start), KeyRange(start, other), *near])

    def keys(self) -> str | KeyRange:
        return self.key() if self.random.random() < 0.5 else self.range()

    def lease(self) -> int:
        upcoming = self.node.raft.machine.cluster_id_base + self.node.raft.metrics().value.applied_index + 1
        return self.random.choice([*self.leases[:2], *self.leases[-3:], upcoming])

    def value(self) -> bytes:
        return self.random.choice([b"0", b"1"])

    def operation(self, depth: int = 0) -> Any:
        return self.random.choice(
            [
                lambda: Put(self.key(), self.value()),
                lambda: Delete(self.key(), self.random.choice([None, 0])),
                lambda: PutRecord(self.key(), self.value(), self.lease(), previous=True),
                lambda: DeleteRange(self.keys(), previous=True, limit=1),
                lambda: Range(self.keys()) if depth else If((), [Range(self.keys())]),
                lambda: If(
                    [Compare(self.keys(), "value", "==", self.value())],
                    *([self.operation(depth + 1) for _ in range(self.random.randint(0, 2 - depth))] for _ in "ab"),
                ),
            ]
        )()

    def command(self) -> Any:
        return self.random.choice(
            [
                *[self.operation] * 8,
                lambda: Transaction([CompareAndSet(self.key(), self.value(), b"1"), Put(self.key(), b"0")]),
                lambda: PutRecord(self.key(), b"0", ttl_ms=LONG_MS),
                lambda: Owned("mine", PutRecord(self.key(), b"0", ttl_ms=LONG_MS)),
                lambda: Grant(LONG_MS),
                lambda: Revoke(self.lease()),
            ]
        )()

    def etcd_range(self) -> dict[str, str]:
        keys = self.range()
        return {"key": b64(keys.start or b"\0"), "range_end": b64(keys.end or b"\0")}

    def next(self) -> tuple[str, str, Any]:
        def listing() -> dict[str, Any]:
            prefix = self.key()[: self.random.randint(0, 2)]
            return {
                "prefix": prefix,
                "limit": self.random.randint(1, 4),
                "after": self.random.choice([None, self.key()]),
            }

        return self.random.choice(
            [
                *[lambda: ("POST", "/v1/write", self.command())] * 6,
                *[lambda: ("frame", "writes", [None, [[0, 0, msgspec.msgpack.encode(self.command())]]])] * 2,
                lambda: ("frame", "reads", ["stale", [self.key(), self.key()]]),
                lambda: ("POST", "/v1/read", {"list": listing()}),
                lambda: ("POST", "/v1/range", {"prefix": listing()["prefix"], "count_only": True}),
                lambda: ("GET", f"/v1/leases/{self.lease()}?keys=1", None),
                lambda: ("GET", "/v1/leases", None),
                lambda: ("POST", "/v3/kv/range", self.etcd_range()),
                lambda: (
                    "POST",
                    "/v3/kv/txn",
                    {"compare": [self.etcd_range() | {"target": "VALUE", "value": b64("0")}]},
                ),
                lambda: ("POST", "/v3/kv/deleterange", self.etcd_range() | {"prev_kv": True}),
            ]
        )()


async def outside(node: Guarded) -> tuple[list[Any], list[Any]]:
    records = [each for each in (await node.raft.kv_range()).records if not each.key.startswith(PREFIXES)]
    return records, [each for each in await node.raft.lease_list() if each.owner != "mine"]


async def responses(folder: Path, seed: int, world: int) -> list[tuple[Any, ...]]:
    async with guarded_node(Tokens(folder, PREFIXES)) as node:
        leases = [(await node.raft.write(each)).data.id for each in (Grant(LONG_MS), Owned("theirs", Grant(LONG_MS)))]
        for number, key in enumerate(OUTSIDE):  # each key exists in one world, or has another value in each
            is_absent = (number + seed) % 3 == world
            await node.raft.write(Delete(key) if is_absent else PutRecord(key, b"%d" % world, leases[number % 2]))
        before, base = await outside(node), node.raft.machine.cluster_id_base
        requests, seen = Requests(seed, node, leases), []
        for _ in range(REQUESTS):
            method, path, body = requests.next()
            reply = await (
                node.frame("mine", path, body, is_direct=seed % 2 == 0)
                if method == "frame"
                else node.ask("mine", method, path, body)
            )
            text = re.sub(r'"(remaining_ms|cluster_id)":"?\w+"?', "", reply.text)
            seen.append((reply.status, re.sub(r"\b\d{16}\b", lambda lease: str(int(lease[0]) - base), text)))
            assert await outside(node) == before, (path, body)
            leases[2:] = [each.id for each in await node.raft.lease_list() if each.owner == "mine"]
        return seen


@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.thorough(unless="^0$")
async def test_random_requests_neither_see_nor_change_what_is_outside(
    tmp_path_factory: pytest.TempPathFactory, seed: int
) -> None:
    first, second = [await responses(tmp_path_factory.mktemp("node"), seed, world) for world in (0, 1)]
    assert first == second
    statuses = Counter(status for status, _ in first)
    assert min(statuses[200], statuses[403]) > REQUESTS / 5, statuses
    assert not statuses[500]
