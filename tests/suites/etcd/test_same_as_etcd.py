"""The gateway gives the same responses and watch events as etcd, on each of the three key-value machines."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest
from seeding import seeds

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_ports
from raftkit_http.etcd import keys, watch
from redis_storage.redis_servers import BINARIES, NO_SERVER, STRICT, RedisServer
from suites.etcd.etcd_requests import Revision
from suites.etcd.etcd_servers import gateways, real_etcd
from suites.etcd.etcd_transcript import Exchange, assert_equal, transcript

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(3000)]

SEED = 1
SHORT = 600
FULL = 20_000

Expected = Callable[[int, int], list[Exchange]]


@pytest.fixture(scope="module")
def etcd_says(tmp_path_factory: pytest.TempPathFactory) -> Expected:
    """etcd's transcript for a number of requests and a seed."""

    @cache
    def record(count: int, seed: int) -> list[Exchange]:
        with real_etcd(tmp_path_factory.mktemp("etcd")) as port:
            return list(transcript([port], seed, count))

    return record


@pytest.fixture(params=["memory", "sqlite", "redis"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param != "redis":
        yield {"memory": "kv", "sqlite": "sqlite-kv:kv.db"}[request.param]
        return
    if not BINARIES:
        pytest.skip(NO_SERVER)
    server = RedisServer(next(iter(BINARIES.values())), tmp_path, dict(STRICT))
    server.start()
    yield f"redis-kv://127.0.0.1:{server.port}/0"
    server.kill()


@pytest.mark.parametrize(
    "count",
    [pytest.param(SHORT, marks=pytest.mark.short), FULL],
    ids=["short", "full"],
)
@pytest.mark.parametrize("seed", seeds(1, first=SEED))
@pytest.mark.thorough(unless="memory")
def test_three_nodes_respond_as_etcd_does(
    etcd_says: Expected, machine: str, count: int, seed: int, tmp_path: Path
) -> None:
    expected = etcd_says(count, seed)
    with gateways(tmp_path / "nodes", machine) as nodes:
        assert_equal(expected, transcript(nodes.ports, seed, count))


def test_the_requests_reach_every_outcome(etcd_says: Expected) -> None:
    exchanges = etcd_says(FULL, SEED)
    errors = {exchange.response["message"] for exchange in exchanges if exchange.status != 200}
    assert {error.removeprefix("etcdserver: ") for error in errors} == {
        "duplicate key given in txn request",
        "key is not provided",
        "key not found",
        "lease is provided",
        "mvcc: required revision has been compacted",
        "mvcc: required revision is a future revision",
        "requested lease not found",
        "too large lease TTL",
        "value is provided",
    }
    served = [exchange for exchange in exchanges if exchange.status == 200]
    assert len(served) > 0.75 * FULL
    branches = Counter("succeeded" in each.response for each in served if each.request.get("compare"))
    assert min(branches[True], branches[False]) > FULL // 40
    assert sum("more" in exchange.response for exchange in served) > FULL // 200
    past = [each for each in served if each.path == "kv/range" and isinstance(each.request.get("revision"), Revision)]
    assert (
        sum("kvs" in each.response and each.request["revision"] != each.response["header"]["revision"] for each in past)
        > FULL // 50
    )
    assert sum(exchange.path == "kv/compaction" for exchange in served) > FULL // 500
    assert any("compact_revision" in each.response[-1]["result"] for each in served if each.path == "watch")
    assert sum(len(exchange.response) for exchange in served if exchange.path == "events") > FULL // 2


def _less_means_greater(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(keys._OPERATOR_OF_ETCD, "LESS", ">")


def _events_lack_the_lease(patch: pytest.MonkeyPatch) -> None:
    def without_lease(record: object) -> dict[str, object] | None:
        fields = keys.key_value(record)
        return fields and {name: value for name, value in fields.items() if name != "lease"}

    patch.setattr(watch, "key_value", without_lease)


def _the_past_is_the_present(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("raftkit_core.node.keys.read_at", lambda ring, query, revision, read_present: read_present(query))


@pytest.mark.parametrize(
    ("plant", "found_in"),
    [(_less_means_greater, "kv/txn"), (_events_lack_the_lease, "events"), (_the_past_is_the_present, "kv/range")],
    ids=["txn", "watch", "revision"],
)
async def test_a_short_run_finds_a_planted_difference(
    etcd_says: Expected, monkeypatch: pytest.MonkeyPatch, plant: Callable[[pytest.MonkeyPatch], None], found_in: str
) -> None:
    expected = await asyncio.to_thread(etcd_says, SHORT, SEED)
    plant(monkeypatch)
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    async with open_raft("n1", storage="memory:", network=f"{url}?etcd_api=true", initial_cluster={"n1": Node(url)}):
        with pytest.raises(AssertionError, match=rf"exchange \d+ differs: {found_in}\n"):
            await asyncio.to_thread(assert_equal, expected, transcript([port], SEED, SHORT))
