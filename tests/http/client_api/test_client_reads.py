"""Concurrent reads of the pipelined client share frames."""

import asyncio
from typing import Any

import pytest
from library_nodes import connection_of

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import BadCommand, BadRequest, ConfigError, NotFound
from raftkit_core.testing.cluster import outcome
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import Put
from raftkit_http import Client
from raftkit_http.client.pipeline import Pipeline
from raftkit_http.routes import kv


async def fill(node: Any, count: int, value: bytes = b"") -> None:
    await node.raft.write_many([Put(f"k{number}", value or str(number).encode()) for number in range(count)])


async def test_concurrent_reads_share_frames_and_get_their_own_answers(api_node: Any) -> None:
    async with api_node(machine="plugin-kv") as node, Client([node.url]) as client:
        await fill(node, 300)
        await node.raft.write(Put("binary", b"\x00\xff"))
        reads = node.record("read")
        names = [*(f"k{number}" for number in range(300)), "binary", "absent"]
        found = await asyncio.gather(*(client.kv_get(name) for name in names))
        assert [item and item.value for item in found] == [*(b"%d" % n for n in range(300)), b"\x00\xff", None]
        assert [item.key for item in found[:3]] == ["k0", "k1", "k2"]
        rounds = [policy for _, policy in reads if policy is not ReadPolicy.STALE]
        assert len(rounds) <= 3, "one round for all that are in a frame"
        assert node.api.metrics.registry.get_sample_value(
            "raftkit_http_requests_total", {"route": "/v1/read", "status": "200"}
        ) in (None, 0.0)


async def test_reads_of_different_consistency_use_separate_frames(api_node: Any) -> None:
    async with api_node(machine="plugin-kv") as node, Client([node.url]) as client:
        await fill(node, 3)
        reads = node.record("read")
        policies = ("stale", "lease", "linearizable")
        await asyncio.gather(*(client.kv_get(f"k{n}", consistency=name) for n, name in enumerate(policies)))  # type: ignore[arg-type]
    asked = [policy.value for _, policy in reads]
    assert [policy for policy in asked if policy != "stale"] == ["lease", "linearizable"]
    assert asked.count("stale") == 3, "each frame is looked up by itself, after its position is confirmed"


@pytest.mark.slow
async def test_reads_and_writes_share_a_connection_and_neither_waits_for_all_of_the_other(api_node: Any) -> None:
    async with api_node() as node, Client([node.url]) as client:
        await fill(node, 1)
        done: list[str] = []

        async def note(kind: str, call: Any) -> None:
            await call
            done.append(kind)

        calls = [note("write", client.kv_put(f"w{n}", b"v")) for n in range(1000)]
        calls += [note("read", client.kv_get("k0")) for _ in range(1000)]
        await asyncio.gather(*calls)
        assert connection_of(client) is not None
        assert "read" in done[:600]
        assert "write" in done[-1300:]


@pytest.mark.slow
@pytest.mark.thorough
async def test_values_that_exceed_one_answer_are_fetched_in_several(
    api_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv, "MAX_LIST_BYTES", 1000)
    async with api_node(machine="plugin-kv") as node, Client([node.url]) as client:
        await fill(node, 32, b"x" * 190)
        for _ in range(6):
            found = await asyncio.gather(*(client.kv_get(f"k{n}") for n in range(32)))
            assert all(item is not None and item.value == b"x" * 190 for item in found)
        assert connection_of(client)._most["reads"] <= 16, "no frame asks for so many again"
        await node.raft.write(Put("large", b"x" * 2000))
        large = await client.kv_get("large")
        assert large is not None
        assert large.value == b"x" * 2000


async def test_a_refused_frame_fails_all_its_reads(api_node: Any) -> None:
    async with api_node(machine="echo") as node, Client([node.url]) as client:
        told = await asyncio.gather(*(outcome(client.kv_get(f"k{n}")) for n in range(5)))
    assert {type(error) for error in told} == {NotFound}


async def test_an_invalid_key_is_refused_and_affects_no_other_read(api_node: Any) -> None:
    async with api_node() as node, Client([node.url]) as client:
        await fill(node, 1)
        broken, unknown, long, good = await asyncio.gather(
            outcome(client.kv_get("\ud800")),
            outcome(client.kv_get("k0", consistency="fast")),  # type: ignore[arg-type]
            client.kv_get("k" * 5000),
            client.kv_get("k0"),
        )
        assert isinstance(broken, BadCommand)
        assert isinstance(unknown, BadRequest)
        assert long is None
        assert good is not None


async def test_reads_skip_an_unreachable_node(api_node: Any) -> None:
    dead = free_urls(1)[0]
    async with api_node() as node, Client([dead, node.url], discover=False) as client:
        await fill(node, 1)
        assert await client.kv_get("k0") is not None


async def test_reads_in_flight_fail_over_when_their_socket_is_closed(api_node: Any) -> None:
    """A read changes nothing, so the client can retry it at another node."""
    async with api_node() as stays, api_node(machine="plugin-kv") as goes:
        for node in stays, goes:
            await fill(node, 1)
        arrived, hold = goes.hold_reads()
        async with Client([goes.url, stays.url], discover=False) as client:
            reading = [asyncio.ensure_future(client.kv_get("k0")) for _ in range(5)]
            await arrived.wait()
            for close in list(goes.api.sockets):
                await close()
            assert all(item is not None for item in await asyncio.gather(*reading))
            hold.set()


async def test_a_read_on_a_closed_client_raises_config_error(api_node: Any) -> None:
    async with api_node() as node:
        client = Client([node.url])
        async with client:
            await client.kv_get("k")
        with pytest.raises(ConfigError):
            await client.kv_get("k")


def test_the_longest_key_fits_into_a_frame() -> None:
    assert Pipeline.takes(b"k" * 4096)
