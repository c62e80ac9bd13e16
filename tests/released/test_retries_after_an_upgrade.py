"""Retries that 0.1.20 recognises are recognised on its stores, before and after level 7 has risen."""

import asyncio
from uuid import uuid4

import aiohttp
import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, lead, ready, start_all, started, stop_all

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(400)]


@pytest.mark.parametrize("version", ["0.1.20"])
@pytest.mark.parametrize("kind", ["Custom", "Everywhere", "OnLeader"])
@pytest.mark.thorough(unless="Everywhere")
async def test_a_retry_gets_its_first_result_at_every_step_of_the_upgrade(old_python, tmp_path, kind):
    machine, serials, placed = f"import:generated_arguments:{kind}", iter(range(1, 1000)), []

    async def send(url, serial, order):
        path, field = ("/v1/write", "command") if kind == "Custom" else ("/v1/commands/place", "order")
        headers = {"Raftkit-Session": session, "Raftkit-Serial": str(serial)}
        for _ in range(50):
            async with aiohttp.request("POST", url + path, json={field: order}, headers=headers) as response:
                answer = await response.json()
            if response.status < 500:
                break
            await asyncio.sleep(0.2)
        return answer["data"]["result"] if answer["ok"] else answer["error"]["code"]

    async def write_and_resend_all(*, knows_generated_ids=False):
        for url in cluster.addresses:
            for order in ({"item": "bolt", "id": str(uuid4())}, {"item": "bolt"}):
                serial = next(serials)
                assert await send(url, serial, order) == serial
                placed.append((serial, order, knows_generated_ids or "id" in order))
        for url in cluster.addresses:
            for serial, order, is_recognised in placed:
                assert await send(url, serial, order) in ([serial] if is_recognised else [serial, "SERIAL_REUSED"])
                assert await send(url, serial, order | {"item": "nut"}) == "SERIAL_REUSED"

    with started(tmp_path, *[Release(old_python, machine)] * 3, storage=SEGMENTS) as cluster:
        await ready(cluster)
        async with aiohttp.request("POST", f"{cluster.addresses[0]}/v1/sessions", json={"ttl_ms": 300_000}) as opened:
            session = (await opened.json())["data"]["session"]
        await write_and_resend_all()
        await stop_all(cluster)
        await start_all(cluster, Release(TODAY, machine))
        for leader in ("n1", "n3"):
            await lead(cluster, leader)
            await write_and_resend_all(knows_generated_ids=kind == "OnLeader")
        async with Client(cluster.addresses, timeout=60) as client:
            while (await client.status()).levels["system/1"].level < 7:  # noqa: ASYNC110
                await asyncio.sleep(1)
        await write_and_resend_all(knows_generated_ids=True)
        await cluster.agreed()
        assert not any(status.diverged for status in (await cluster.statuses()).values())
