"""A program with one or more embedded nodes, for ``cases/many_keys.py``. It also runs on commits without leases."""

import asyncio
import gc
import itertools
import json
import secrets
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path

from raftkit_core import Node, Raft, ServerState, open_raft
from raftkit_core.errors import RaftError
from raftkit_core.types.kv import Put

from .cluster import LIMIT_SECONDS, answer_requests
from .measure import VALUE

FILL_BATCH = 1000
TICK_SECONDS = 0.005


class Measuring:
    """What the benchmark may ask of the program."""

    def __init__(self, rafts: list[Raft]) -> None:
        self._rafts = rafts
        self._numbers = itertools.count()
        self._pause = 0.0

    @property
    def _raft(self) -> Raft:
        """The node that leads, if it is in this program."""
        return max(self._rafts, key=lambda raft: raft.metrics().value.state is ServerState.LEADER)

    async def is_leader(self) -> bool:
        return self._raft.metrics().value.state is ServerState.LEADER

    async def read(self) -> None:
        """Returns when the nodes have applied every acknowledged write."""
        for raft in self._rafts:
            await raft.read(id, timeout=LIMIT_SECONDS)

    async def transfer(self) -> None:
        await self._raft.admin.transfer_leader()

    async def fill(self, first: int, count: int, ttl: float | None = None) -> None:
        for start in range(first, first + count, FILL_BATCH):
            stop = min(start + FILL_BATCH, first + count)
            commands = [Put(f"many/{number:08d}", VALUE) for number in range(start, stop)]
            if ttl is not None:
                from raftkit_core.types.keys import PutRecord

                commands = [PutRecord(each.key, each.value, ttl_ms=round(ttl * 1000)) for each in commands]
            for result in await self._raft.write_many(commands, timeout=LIMIT_SECONDS):
                if isinstance(result, RaftError):
                    raise result

    async def put(self, callers: int, count: int, is_new: bool) -> float:
        """Return the CPU seconds that ``count`` puts take on all nodes of this program."""

        async def call(caller: int) -> None:
            for _ in range(count // callers):
                await leader.client_write(Put(f"put/{next(self._numbers) if is_new else caller:08d}", VALUE))

        await self.read()
        leader, began = self._raft, time.process_time()
        assert leader.machine.cluster_level == max(leader.machine.new_in), "the newest rules must be measured"
        await asyncio.gather(*map(call, range(callers)))
        await self.read()
        return time.process_time() - began

    async def await_expiry(self, count: int) -> float:
        """Return the seconds from the expiry of the first of ``count`` keys to that of the last."""
        from raftkit_core.types.keys import Range

        assert (await self._raft.kv_range(Range(count_only=True))).count == count, "leases expired while granting"
        await self._raft.watch().take(1)
        began = time.perf_counter()
        while await self._raft.lease_list(limit=1):  # noqa: ASYNC110 - a watch could fall behind
            await asyncio.sleep(0.05)
        assert not await self._raft.kv_list(limit=1)
        return time.perf_counter() - began

    async def delete_prefix(self, count: int) -> float:
        from raftkit_core.types.keys import KeyRange

        began, more = time.perf_counter(), True
        while more:
            done = await self._raft.kv_delete_range(KeyRange.of_prefix("many/"), limit=count, timeout=LIMIT_SECONDS)
            count, more = count - done.deleted, done.more
        assert count == 0, f"{count} keys are left"
        return time.perf_counter() - began

    async def observe(self) -> int:
        """Begin to measure the pauses of the event loop, and return the term."""
        self._tick(time.perf_counter())
        return self._raft.metrics().value.current_term

    def _tick(self, due: float) -> None:
        now = time.perf_counter()
        self._pause = max(self._pause, now - due)
        asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick, now + TICK_SECONDS)

    async def observed(self) -> dict[str, float]:
        return {"term": self._raft.metrics().value.current_term, "pause_ms": self._pause * 1000}


async def main(node_ids: list[str], members: dict[str, str], folder: str, storage: str, machine: str) -> None:
    nodes = {name: Node(address) for name, address in members.items()}
    async with AsyncExitStack() as stack:
        opening = (
            open_raft(
                name,
                storage=storage,
                network=members[name].removesuffix(f"/{name}"),
                state_machine=machine.replace("{node}", f"{name}-{secrets.token_hex(4)}"),
                data_dir=Path(folder, name),
                initial_cluster=nodes,
            )
            for name in node_ids
        )
        rafts = [await stack.enter_async_context(each) for each in opening]
        gc.freeze()
        await answer_requests(Measuring(rafts))


if __name__ == "__main__":
    asyncio.run(main(**json.loads(sys.argv[1])))
