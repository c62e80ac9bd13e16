"""Increments and reads of many keys, through nodes and clients."""

import asyncio

import pytest
from guarded_nodes import Tokens, guarded_node

from raftkit_core import Config
from raftkit_core.errors import AccessDenied, BadCommand, BadRequest, CommandRejected, NoSpace
from raftkit_core.types.keys import Compare, If, IfResult, Increment, KeyRange, Range
from raftkit_core.types.kv import Put
from raftkit_http import SyncClient

pytestmark = [pytest.mark.slow, pytest.mark.real_io]
BOTH = pytest.mark.parametrize("is_remote", [False, True])


@BOTH
async def test_an_increment_is_one_put_that_keeps_the_lease(tmp_path, is_remote):
    async with guarded_node(Tokens(tmp_path)) as node, node.client("mine") as client:
        one = client if is_remote else node.raft
        assert await one.kv_increment("mine/n", ttl=600) == 1
        (first,) = (await one.kv_range("mine/n")).records
        assert await one.kv_increment("mine/n", -3, ttl=5) == -2
        (second,) = (await one.kv_range("mine/n")).records
        assert (second.value, second.lease, second.version) == (b"-2", first.lease, 2)
        assert [lease.ttl_ms for lease in await one.lease_list()] == [600_000]
        assert (await anext(node.raft.watch("", first.revision + 1))).value == b"-2"
        async with one.open_session() as session:
            assert await session.kv_increment("mine/n", 2**63 - 1) == 2**63 - 3
        assert await one.kv_increment("mine/n", 2) == 2**63 - 1
        for value, by in [(b"%d" % (2**63 - 1), 1), (b"%d" % -(2**63), -1), (b"%d" % 2**63, -1)] + [
            (each, 1) for each in (b"", b"x", b" 1", b"1\n", b"01", b"+1", b"-0", b"1_0", b"1.0", b"1" * 9000)
        ]:
            revision = (await one.kv_put("mine/n", value)).revision
            with pytest.raises(CommandRejected, match="64 bits; nothing was changed"):
                await one.kv_increment("mine/n", by)
            assert (await one.kv_get("mine/n")).revision == revision
        for arguments in [("mine", 1.0), ("mine", True), ("mine", 2**63), ("mine", 1, 0), ("",), (b"mine",)]:
            with pytest.raises(BadCommand):
                await one.kv_increment(*arguments)


@pytest.mark.thorough
async def test_rights_and_quotas_apply_to_a_blocking_client(tmp_path):
    def use(node):
        with SyncClient([node.url], token=node.tokens["mine"], retry_writes=True) as client:
            assert [client.kv_increment("mine/a", ttl=60), client.kv_increment("mine/a")] == [1, 2]
            assert client.kv_get_many(["mine/a"])[0].value == b"2"
            with pytest.raises(NoSpace):
                client.kv_increment("mine/b", ttl=60)
            with pytest.raises(AccessDenied):
                client.kv_increment("theirs/a")
            with pytest.raises(AccessDenied):
                client.kv_get_many(["mine/a", "theirs/a"])

    async with guarded_node(Tokens(tmp_path), config=Config(max_leases=1)) as node:
        await asyncio.to_thread(use, node)
        assert not node.raft.machine.frees_space(Increment("a"))


@BOTH
async def test_many_keys_are_read_without_a_write(tmp_path, is_remote):
    async with guarded_node(Tokens(tmp_path)) as node, node.client("read") as client:
        one, value = client if is_remote else node.raft, bytes(range(256)) * 2000
        await node.raft.kv_put("0", value)
        last = (await node.raft.kv_put("1", b"")).revision
        for consistency in ("linearizable", "lease", "stale"):
            found = await one.kv_get_many(["1", "none", "0", "1"], consistency=consistency)
            assert [each and each.value for each in found] == [b"", None, value, b""]
        assert (len(await one.kv_get_many(map(str, range(128)))), await one.kv_get_many([])) == (128, [])
        done = await one.query(If([Compare("1", "value", "<", b"\xff")], [Range(KeyRange(b"", b"\xff"))]), IfResult)
        assert [each.value for each in done.results[0].records] == [value, b""]
        for keys in ("01", ["0"] * 129, [b"0"], [""], [None], None):
            with pytest.raises(BadRequest):
                await one.kv_get_many(keys)
        with pytest.raises(BadRequest, match="not a query"):
            await one.query(If([], [Put("0", b"")]), IfResult)
        assert node.raft.metrics().value.last_log_index == last
