"""A class that names no ``run_on``. Every release that has classes can run it, and does so on every node.

``python cloakroom.py FOLDER STORAGE END`` leaves the store of a lone node. It is ``stopped`` or ``killed`` with half of
its coats in a snapshot, or ``compacted`` with all of them there. ``unchanged`` checks that a store has the coats.
"""

import asyncio
import os
import sys

from raftkit_core import Replicated, command, open_raft, query

COATS = [f"coat {number}" for number in range(10)]


class Hooks(Replicated):
    coats: dict[int, str]


class Cloakroom(Hooks, name="cloakroom/1"):
    last: int

    @command
    def leave(self, coat: str, hooks: int = 1) -> int:
        self.last += hooks
        self.coats[self.last] = coat
        return self.last

    @query
    def listed(self) -> list[str]:
        return list(self.coats.values())


async def write_store(folder, storage, end):
    options = {"storage": storage, "network": "memory:cloakroom", "data_dir": folder}
    async with open_raft("n1", state_machine=Cloakroom, **options) as raft:
        if end == "unchanged":
            assert await Cloakroom(raft, timeout=60).listed() == COATS
            return
        await raft.initialize(["n1"])
        for coat in COATS:
            await Cloakroom(raft, timeout=60).leave(coat)
            if coat == COATS[-1 if end == "compacted" else 4]:
                applied = raft.metrics().value.last_applied.index
                raft.trigger().snapshot()
                await raft.wait(60).metrics(lambda now, at=applied: bool(now.snapshot and now.snapshot.index >= at), "")
        if end != "stopped":
            os._exit(0)


if __name__ == "__main__":
    asyncio.run(write_store(*sys.argv[1:]))
