"""The adapters and the CLI of 0.1.13 and later work with today's core. Their version ranges allow it, so users can
end up with this combination."""

import clean_commands
import old_version
import pytest
from mixed_cluster import storage_of

pytestmark = [pytest.mark.released, pytest.mark.timeout(600)]

PROGRAM = """
import asyncio
import sys
from contextlib import AsyncExitStack, aclosing
from importlib.metadata import version

from raftkit_core import Node, open_raft
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import Delete, Put
from raftkit_http import Client, SyncClient
import raftkit_redis.kv_machine, raftkit_redis.log_storage

assert version("raftkit-http") == version("raftkit-sqlite") == sys.argv[1]
storage = sys.argv[2]
urls = dict(zip(("n1", "n2", "n3"), free_urls(3)))


def blocking():
    with SyncClient(list(urls.values()), timeout=60) as client, client.lock("blocking") as held:
        client.kv_put("token", str(held.token).encode())
        return [each.key for each in client.kv_list()]


async def main():
    async with AsyncExitStack() as stack:
        for name, url in urls.items():
            founders = {name: Node(url) for name, url in urls.items()}
            await stack.enter_async_context(
                open_raft(
                    name, storage=storage, state_machine="sqlite-kv", network=url, data_dir=name,
                    initial_cluster=founders,
                )
            )
        client = await stack.enter_async_context(Client(list(urls.values()), timeout=60))
        first = await client.kv_put("a", b"1")
        async with client.open_session() as session:
            await session.kv_put("b", b"2")
        await client.kv_transaction([Delete("a"), Put("c", b"3")])
        async with aclosing(client.watch(from_revision=first.revision)) as changes:
            assert [(await anext(changes)).key for _ in range(4)] == ["a", "b", "a", "c"]
        async with client.lock("report"), client.register("workers", b"me"):
            assert [each.value for each in await client.members("workers")] == [b"me"]
            assert (await client.list_places()).held == 2
        if sys.argv[1] != "0.1.13":
            lease = await client.lease_grant(60)
            await client.kv_put("leased", b"", lease=lease)
            await client.lease_keep_alive(lease)
            assert (await client.kv_range("leased")).records[0].lease == lease.id
            assert (await client.lease_revoke(lease)).deleted == 1
            brief = await client.kv_put("brief", b"", ttl=0.1)
            async with aclosing(client.watch("brief", from_revision=brief.revision + 1)) as changes:
                assert (await anext(changes)).value is None
        assert (await client.status()).storage.adapter == storage.partition(":")[0]
        print(await asyncio.to_thread(blocking))


asyncio.run(main())
"""


@pytest.fixture(scope="module", params=old_version.releases_since("0.1.13"))
def release(request):
    if reason := old_version.why_not(old_version.RELEASES[request.param]):
        pytest.skip(reason)
    return request.param


@pytest.fixture(scope="module")
def mixed_python(release, tmp_path_factory):
    folder = tmp_path_factory.mktemp("old-adapters")
    python = old_version.install(folder, old_version.RELEASES[release])
    core = old_version.ROOT / "raftkit-core"
    install = ("uv", "pip", "install", "-q", "--no-sources", "--reinstall-package", "raftkit-core")
    clean_commands.run(*install, "--python", python, core, cwd=folder, seconds=300)
    shown = clean_commands.run("uv", "pip", "freeze", "--python", python, cwd=folder, seconds=60)
    assert f"raftkit-core @ {core.as_uri()}\n" in shown
    return python


def test_old_adapters_serve_keys_sessions_watches_and_locks(mixed_python, release, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    words = ("program.py", release, storage_of(release))
    assert "['b', 'c', 'token']" in clean_commands.run(mixed_python, *words, cwd=tmp_path, seconds=240)


def test_the_demo_passes_with_old_adapters(mixed_python, tmp_path):
    words = ("-m", "raftkit_cli", "demo", "--storage", "sqlite:", "--deadline", "180s")
    assert "PASS" in clean_commands.run(mixed_python, *words, cwd=tmp_path, seconds=240)
