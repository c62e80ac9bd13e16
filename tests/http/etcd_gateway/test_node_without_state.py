"""A node that lacks the state of its cluster never answers that keys, members or leases do not exist."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

import pytest
from served_gateway import EVERY_KEY, QUICK, Gateway, gateway_of, single_node

from raftkit_core import Node, open_raft
from raftkit_core.errors import ForwardToLeader
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client

pytestmark = pytest.mark.slow

LOCAL_RANGE = EVERY_KEY | {"serializable": True}
LOCAL_REQUESTS = {
    "kv/range": LOCAL_RANGE,
    "watch": {"create_request": EVERY_KEY},
    "cluster/member/list": {},
    "maintenance/status": {},
}
"""What a member answers without asking its leader."""
OTHER_REQUESTS = {
    "kv/txn": {"compare": [EVERY_KEY]},
    "kv/compaction": {"revision": 1},
    "lease/leases": {},
    **{f"lease/{name}": {"ID": 2} for name in ("timetolive", "keepalive", "revoke")},
}


async def assert_unavailable(node: Gateway, requests: dict[str, Any]) -> None:
    for path, body in requests.items():
        status, error = await node.post(f"{path}?timeout_ms=20", body)
        assert (status, error.get("code")) == (503, 14), (path, error)


async def native_statuses(node: Gateway) -> set[int]:
    statuses = set()
    for path, body in (
        ("kv", None),
        ("kv/a", None),
        ("leases", None),
        ("watch", None),
        ("range", {"prefix": "", "consistency": "stale"}),
        ("read", {"get": {"key": "a"}, "consistency": "stale"}),
    ):
        method, query = ("GET", "?consistency=stale") if body is None else ("POST", "")
        async with node.http.request(method, f"{node.url}/v1/{path}{query}", json=body) as response:
            statuses.add(response.status)
    return statuses


async def test_a_node_of_no_cluster_refuses_remote_reads_and_its_program_still_reads_it() -> None:
    (url,) = free_urls(1)
    async with open_raft("n1", storage="memory:", network=url) as raft, gateway_of(raft) as node:
        await assert_unavailable(node, LOCAL_REQUESTS | OTHER_REQUESTS)
        assert await native_statuses(node) == {503}
        async with Client([url], timeout=0.2) as client:
            with pytest.raises(ForwardToLeader, match="belongs to no cluster"):
                await client.kv_get("a", consistency="stale")
        assert await raft.kv_list(consistency="stale") == []


class Held(KvStateMachine):
    """Applies no command until it is released."""

    new_in = KvStateMachine.new_in

    def __init__(self) -> None:
        super().__init__()
        self.has_begun, self.is_released = asyncio.Event(), asyncio.Event()

    async def apply(self, batch: Any) -> Sequence[Any]:
        self.has_begun.set()
        await self.is_released.wait()
        return super().apply(batch)


async def test_a_new_member_serves_once_it_has_caught_up_and_a_removed_one_only_native_reads() -> None:
    first, second = free_urls(2)
    machine = Held()
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(single_node(first))
        await leader.kv_put("a", b"1")
        learner = await stack.enter_async_context(
            open_raft("n2", storage="memory:", network=second, state_machine=machine, config=QUICK)
        )
        stack.callback(machine.is_released.set)
        node = await stack.enter_async_context(gateway_of(learner))
        await leader.admin.add_learner("n2", Node(second), blocking=False)
        await machine.has_begun.wait()
        await assert_unavailable(node, LOCAL_REQUESTS)
        assert await native_statuses(node) == {503}
        async with node.http.get(f"{node.url}/health") as response:
            assert response.status == 503

        machine.is_released.set()
        await learner.read(lambda _: None, timeout=60)
        assert (await node.ok("kv/range", LOCAL_RANGE))["count"] == "1"
        assert await native_statuses(node) == {200}

        async with node.watch(EVERY_KEY) as documents:
            await anext(documents)
            await leader.admin.remove_nodes(["n2"])
            assert [document["error"]["grpc_code"] async for document in documents] == [14]
        await assert_unavailable(node, LOCAL_REQUESTS)
        async with Client([second], discover=False, timeout=30) as client:
            assert (await client.kv_get("a", consistency="stale")).value == b"1"
