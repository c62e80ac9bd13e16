"""``raftkit cluster restore``, and ``restore`` of the clients, on nodes with real ports and files."""

import asyncio
import gzip
import io
import logging
import os
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import aiohttp
import pytest
from adapter_matrix import SERVERS, every_adapter, on
from grouped import opening
from guarded_nodes import Tokens, guarded_node
from on_ports import command, on_ports, printed
from restoring import refusal

from raftkit_core.admin.restore import Restore
from raftkit_core.errors import AccessDenied, NoSpace, RaftError
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.keys import PutRecord
from raftkit_http import Client, SyncClient

pytestmark = pytest.mark.slow


async def save_and_write_on(raftkit, cluster, file="old.snapshot"):
    """Returns the address of a follower."""
    await command(raftkit, "snapshot", "save", file, at=cluster.address("n1"))
    await (leader := await cluster.leader()).kv_put("k-later", b"1")
    return cluster.address((await cluster.follower() if len(cluster.ids) > 1 else leader).id)


async def has_later_write(cluster):
    return await (await cluster.leader()).kv_get("k-later") is not None


def urls_of(adapters):
    return lambda node_id: {"storage": adapters.storage(node_id), "state_machine": adapters.machine(node_id)}


@pytest.mark.thorough
async def test_it_plans_saves_restores_and_can_be_undone(raftkit, tmp_path):
    async with on_ports(tmp_path) as cluster:
        at, own = await save_and_write_on(raftkit, cluster), (await cluster.rafts["n1"].status()).cluster_id
        said = await printed(raftkit, "cluster", "restore", "old.snapshot", at=at)
        assert all(part in said for part in (f"this cluster, {own}", *cluster.urls.values(), "nothing was changed"))
        assert (await has_later_write(cluster), os.listdir()) == (True, ["old.snapshot"])

        done = await command(raftkit, "cluster", "restore", "old.snapshot", "--yes", at=at)
        assert (done["applied"], done["cluster_id"], done["nodes"]) == (True, own, cluster.ids)
        for node_id in cluster.ids:
            await cluster.has_all_keys(node_id)
        for _ in range(2):
            await command(raftkit, "snapshot", "save", ".", "--keep", 1, at=at)
        assert len(os.listdir()) == 3

        undone = await command(raftkit, "cluster", "restore", done["saved"], "--yes", "--no-save", at=at)
        assert (await has_later_write(cluster), undone["saved"], len(os.listdir())) == (True, None, 3)


@pytest.mark.thorough
async def test_the_saved_file_has_every_write_that_is_replaced(raftkit, tmp_path):
    async with on_ports(tmp_path) as cluster:
        at, leader, acknowledged = await save_and_write_on(raftkit, cluster), await cluster.leader(), set()
        restoring = asyncio.create_task(command(raftkit, "cluster", "restore", "old.snapshot", "--yes", at=at))
        while not restoring.done():
            with suppress(RaftError):
                await leader.kv_put(key := f"order/{len(acknowledged)}", b"paid")
                acknowledged.add(key)
            await asyncio.sleep(0.001)
        kept = {each.key for each in await leader.kv_list("order/", limit=10**6)}
        await command(raftkit, "cluster", "restore", restoring.result()["saved"], "--yes", "--no-save", at=at)
        saved = {each.key for each in await leader.kv_list("order/", limit=10**6)}
        assert (bool(saved), acknowledged - kept - saved) == (True, set())


@pytest.mark.thorough
async def test_it_reads_gzip_from_standard_input_and_names_both_clusters(raftkit, tmp_path_factory):
    async with on_ports(tmp_path_factory.mktemp("a"), 1) as lost, on_ports(tmp_path_factory.mktemp("b"), 1) as new:
        await save_and_write_on(raftkit, lost)
        at, packed = (
            await save_and_write_on(raftkit, new, "unused"),
            gzip.compress((Path.cwd() / "old.snapshot").read_bytes()),
        )
        theirs, ours = [(await each.rafts["n1"].status()).cluster_id for each in (lost, new)]

        def run(*more):
            return asyncio.to_thread(raftkit, "cluster", "restore", "-", "--yes", *more, endpoint=at, stdin=packed)

        refused = await run()
        assert (refused.exit_code, await has_later_write(new), len(os.listdir())) == (8, True, 2)
        assert all(part in " ".join(refused.output.split()) for part in (theirs, ours, "--into"))
        assert f"ANOTHER cluster, {theirs}" in (await run("--into", ours)).stdout
        await new.has_all_keys("n1")


@pytest.mark.thorough
async def test_nothing_is_restored_if_the_present_state_cannot_be_saved(raftkit, tmp_path, monkeypatch):
    async with on_ports(tmp_path, 1) as cluster:
        at, file = await save_and_write_on(raftkit, cluster), Path.cwd() / "old.snapshot"
        monkeypatch.chdir("/proc")
        error = await command(raftkit, "cluster", "restore", file, "--yes", at=at, code=8)
        assert (error["outcome"], "--no-save" in error["hint"]) == ("not_applied", True)
        assert await has_later_write(cluster)
        assert not (await cluster.rafts["n1"].status()).commands_paused
        await command(raftkit, "cluster", "restore", file, "--yes", "--no-save", at=at)
        await cluster.has_all_keys("n1")


@every_adapter
@pytest.mark.thorough
async def test_every_adapter_has_the_backup_also_after_a_restart(raftkit, tmp_path, adapters):
    async with on_ports(tmp_path, urls=urls_of(adapters)) as cluster:
        at = await save_and_write_on(raftkit, cluster)
        await cluster.stop(down := next(each for each in cluster.followers if cluster.address(each) != at))
        await command(raftkit, "cluster", "restore", "old.snapshot", "--yes", "--without", down, at=at)
        await cluster.stop(*cluster.rafts)
        await cluster.start_all()
        await cluster.write(1)
        for node_id in cluster.ids:
            await cluster.has_all_keys(node_id)


@on(*(f"{server}+redis-kv" for server in SERVERS), without_scaffolds="it is about maxmemory")
@pytest.mark.parametrize(("keys", "size", "leased"), [(5000, 10, False), (5000, 10, True), (100, 70_000, False)])
@pytest.mark.thorough
async def test_redis_needs_room_for_both_states(raftkit, tmp_path, adapters, keys, size, leased):
    """The least room that the check accepts is enough, and not several times too much."""
    async with on_ports(tmp_path, 2, urls=lambda each: {"state_machine": adapters.machine(each)}) as cluster:
        leader, servers = await cluster.leader(), adapters.servers.values()
        empty, lease = adapters.servers["n1"].command("INFO")["used_memory"], await leader.lease_grant(600)
        for start in range(0, keys, 50):
            puts = [PutRecord(f"more/{start + number}", bytes(size), lease=lease.id * leased) for number in range(50)]
            await leader.write_many(puts, timeout=60)
        await save_and_write_on(raftkit, cluster)
        state_bytes = adapters.servers["n1"].command("INFO")["used_memory"] - empty
        for share in (0.5, 0.75, 1, 1.25, 1.5, 2, 2.5, 3, 4):
            for server in servers:
                used = server.command("INFO")["used_memory"]
                server.command("CONFIG", "SET", "maxmemory", str(used + int(share * state_bytes)))
            (outcome,) = await asyncio.gather(leader.admin.restore("old.snapshot"), return_exceptions=True)
            if not isinstance(outcome, NoSpace):
                break
            assert "maxmemory" in outcome.hint
        assert outcome.is_done, outcome
        await cluster.write(1)
        for node_id in cluster.ids:
            await cluster.has_all_keys(node_id)


@pytest.mark.thorough
async def test_it_concerns_one_group_and_both_clients_have_it(raftkit, tmp_path):
    urls = free_urls(1)
    async with AsyncExitStack() as stack:
        rafts = [await stack.enter_async_context(opening(tmp_path, urls, group)) for group in ("a", "b")]
        client = await stack.enter_async_context(Client(urls, group="b"))
        await command(raftkit, "--group", "a", "snapshot", "save", "a.snapshot", at=urls[0])
        for raft in rafts:
            await raft.kv_put("k", b"later")
        assert "the group" in (await refusal(client.admin.restore("a.snapshot"))).hint

        def restore():
            with SyncClient(urls, group="a") as blocking:
                return blocking.admin.restore(Path("a.snapshot"))

        assert (await asyncio.to_thread(restore)).is_done
        assert [await raft.kv_get("k") is None for raft in rafts] == [True, False]
        await client.admin.restore("a.snapshot", into=(await client.status()).cluster_id)
        assert await client.kv_get("k") is None


async def test_it_needs_the_role_admin_and_is_audited(tmp_path, caplog):
    caplog.set_level(logging.INFO, "raftkit.audit")
    async with guarded_node(Tokens(tmp_path)) as node, node.client("admin") as admin, node.client("backup") as other:
        await admin.trigger_snapshot()
        await node.raft.wait(60).metrics(lambda metrics: metrics.snapshot is not None, "a snapshot")
        (file := tmp_path / "backup").write_bytes(b"".join([chunk async for chunk in other.read_snapshot()]))
        with pytest.raises(AccessDenied):
            await other.admin.restore(file)
        await admin.admin.restore(file, dry_run=True)
        async with (restore := Restore(admin._send_restore_step, 60)).checked(file, None, ()) as plan:
            await restore.pause()
            await restore.run(plan)
        done = await admin.admin.restore(file)
    assert [line for line in caplog.messages if "/v1/restore" in line] == [
        "backup from 127.0.0.1: POST /v1/restore/upload 403",
        "admin from 127.0.0.1: POST /v1/restore 200: no change",
        "admin from 127.0.0.1: POST /v1/restore 200: pause commands",
        f"admin from 127.0.0.1: POST /v1/restore 200: restore at index {plan.index}",
        f"admin from 127.0.0.1: POST /v1/restore 200: restore at index {done.index}",
    ]


@pytest.mark.thorough
async def test_only_the_limit_of_a_command_names_max_entry_bytes(tmp_path):
    async with on_ports(tmp_path, 1) as cluster, aiohttp.ClientSession(cluster.address("n1")) as session:
        for path, is_command in ("/v1/restore/upload", False), ("/v1/restore", False), ("/v1/transaction", True):
            headers = {"Content-Type": "application/json"}
            async with session.post(path, data=io.BytesIO(bytes(3 * 2**20)), headers=headers) as response:
                hint = (await response.json())["error"]["hint"]
            assert (response.status, "max_entry_bytes" in hint) == (413, is_command)
