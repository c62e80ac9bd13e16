"""CPU time of a write on a plugin's network, with a secret and without: three nodes in one process, in turns.

``python -m benchmarks.bench_plugin_secret [TURNS]``
"""

import asyncio
import secrets
import statistics
import sys
import time
from contextlib import AsyncExitStack
from functools import partial

from raftkit_core import Config, Node, Raft, open_raft
from raftkit_core.config import LogsSinceLast
from raftkit_core.testing.ports import free_ports
from support.wire_plugin import Wire

from .measure import VALUE

WRITES = {64: 30, 1: 300}
"""Writes of each caller in a turn, by the number of callers."""
CONFIG = Config(snapshot_policy=LogsSinceLast(10**9), max_in_snapshot_log_to_keep=0, purge_batch_size=1)


async def start(stack: AsyncExitStack, name: str, url: str, secret: str | None, **options: object) -> Raft:
    opening = open_raft(name, storage="memory:", network=partial(Wire, url), secret=secret, config=CONFIG, **options)
    return await stack.enter_async_context(opening)


def new_url() -> str:
    return f"wire://127.0.0.1:{free_ports(1)[0]}"


async def leader_of_three(stack: AsyncExitStack, secret: str | None) -> Raft:
    members = {name: Node(new_url()) for name in ("n1", "n2", "n3")}
    rafts = [await start(stack, name, node.peer, secret, initial_cluster=members) for name, node in members.items()]
    await rafts[0].kv_put("key", VALUE, timeout=30)
    return next(each for each in rafts if each.is_leader)


async def writes(leader: Raft, callers: int) -> float:
    async def write() -> None:
        for _ in range(WRITES[callers]):
            await leader.kv_put("key", VALUE)

    began = time.process_time()
    await asyncio.gather(*(write() for _ in range(callers)))
    return time.process_time() - began


async def snapshot(stack: AsyncExitStack, leader: Raft, secret: str | None) -> float:
    """A new learner gets a snapshot of 50 MB. The leader keeps its log unless that is purged on purpose."""
    for number in range(100):
        await leader.kv_put(f"large/{number}", secrets.token_bytes(500_000))
    leader.trigger().snapshot()
    now = await leader.wait(30).metrics(lambda now: now.snapshot is not None)
    leader.trigger().purge_log(now.snapshot.index)
    await leader.wait(30).metrics(lambda now: now.purged is not None)
    learner = await start(stack, "n4", url := new_url(), secret)
    began = time.process_time()
    await leader.add_learner("n4", Node(url), timeout=60)
    await learner.wait(60).metrics(lambda now: now.snapshot is not None)
    return time.process_time() - began


async def main(turns: int) -> None:
    async with AsyncExitStack() as stack:
        secret = secrets.token_hex()
        plain, secured = await leader_of_three(stack, None), await leader_of_three(stack, secret)
        for callers in WRITES:
            ratios = [await writes(secured, callers) / await writes(plain, callers) for _ in range(turns)]
            print(f"{callers} writers: {statistics.median(ratios):.2f} times the CPU time", flush=True)
        ratio = await snapshot(stack, secured, secret) / await snapshot(stack, plain, None)
        print(f"a snapshot: {ratio:.2f} times the CPU time")


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]) if sys.argv[1:] else 15))
