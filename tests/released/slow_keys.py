"""Keys on a state machine that applies 100 commands a second."""

import asyncio

from raftkit_core.kv.memory import KvStateMachine


class SlowKeys(KvStateMachine):
    new_in = KvStateMachine.new_in

    async def apply(self, batch):
        await asyncio.sleep(len(batch.entries) / 100)
        return super().apply(batch)
