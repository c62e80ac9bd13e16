"""A node of 0.1.14 refuses the tokens whose restrictions it does not know."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
import pytest
from mixed_cluster import SETTINGS, SQLITE, TODAY, Release, start
from waiting import eventually

from raftkit_core.admin.tokens import new_token, revoke_token
from raftkit_core.errors import AccessDenied, LevelTooLow
from raftkit_http import Client
from suites.faults.trials import TrialCluster

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]

ACCEPTED, REFUSED = (200,), (401, 429)


async def test_an_older_node_refuses_restricted_tokens_and_follows_the_rest_of_the_file(
    python_0_1_14: str, tmp_path: Path
) -> None:
    path = tmp_path / "tokens"
    plain, narrowed = new_token(path, "plain", "write"), new_token(path, "narrowed", "write")
    app = new_token(path, "app", "write", prefixes=["app/"])
    newer = [
        app,
        new_token(path, "guest", "write", expires=datetime(2140, 1, 1, tzinfo=UTC)),
        new_token(path, "prometheus", "monitor"),
        new_token(path, "cron", "backup"),
    ]
    with TrialCluster(tmp_path, storage=SQLITE, settings=f'{SETTINGS}[security]\ntokens = "{path}"\n') as cluster:
        cluster.nodes["n1"].python = python_0_1_14
        cluster.start()
        old, new = cluster.nodes["n1"].listen, cluster.nodes["n2"].listen
        async with aiohttp.ClientSession() as http, Client([new], token=app, discover=False, timeout=60) as client:

            async def gives(statuses: tuple[int, ...], url: str, token: str) -> bool:
                try:
                    async with http.get(f"{url}/v1/status", headers={"Authorization": f"Bearer {token}"}) as response:
                        return response.status in statuses
                except aiohttp.ClientError:
                    return False

            for url in cluster.addresses:
                await eventually(lambda url=url: gives(ACCEPTED, url, narrowed))
            await client.kv_put("app/a", b"1")
            for token in newer:
                assert await gives(REFUSED, old, token)
                assert await gives(ACCEPTED, new, token)

            # The older node leads. It records the owner of a session, and no lease is made without its owner.
            admin = new_token(path, "ops", "admin")
            for url in cluster.addresses:
                await eventually(lambda url=url: gives(ACCEPTED, url, admin))
            async with Client([new], token=admin, timeout=60) as operator:
                await operator.transfer_leader("n1")
            async with client.lock("app/report"):
                with pytest.raises(AccessDenied):
                    await client.kv_put("other", b"1")
            with pytest.raises(LevelTooLow):
                await client.lease_grant(60)

            # A secret that was unrestricted gets a prefix, and another is revoked.
            (line,) = [each for each in path.read_text().splitlines() if each.startswith("narrowed ")]
            path.write_text(path.read_text().replace(line, f"#since-0.1.15 {line} prefix=app/"))
            revoke_token(path, "plain")
            await eventually(lambda: gives(REFUSED, old, plain))
            assert await gives(REFUSED, old, narrowed)

            await cluster.nodes["n1"].stop()
            start(cluster, "n1", Release(TODAY))
            await eventually(lambda: gives(ACCEPTED, old, app))

            async def is_granted() -> bool:
                with suppress(LevelTooLow):  # until the leader has heard of the upgrade
                    async with Client([old], token=app, discover=False, timeout=60) as upgraded:
                        return (await upgraded.lease_grant(60)).owner == "app"
                return False

            await eventually(is_granted)
