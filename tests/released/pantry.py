"""Classes with an ``ExpiringDict``, whose log holds calls that 0.1.23 refuses.

``python pantry.py FOLDER STORAGE CLASS`` leaves the store of a killed node, with half of its calls in a snapshot. If
the store exists, it only prints the keys.
"""

import asyncio
import json
import os
import sys
from contextlib import suppress
from math import inf

from raftkit_core import Replicated, command, open_raft
from raftkit_core.recipes import Counters, ExpiringDict


class Pantry(Replicated, name="pantry/1", run_on="all"):
    jars: ExpiringDict[str, int]
    visits: Counters

    @command
    def attempt(self, key: str, what: str) -> None:
        self.jars.set(key, 0, 86400).result()
        if what == "page":
            self.jars.items(5, prefix=None).result()
        elif what == "clear":
            self.jars.clear().result()
        else:
            self.after(ms=1).jars.clear()


class LedPantry(Pantry, run_on="leader"):
    pass


class SwitchedPantry(Pantry, run_on="leader", since=2):
    pass


async def fill(pantry, prefix):
    for key in "ba":
        await pantry.jars.set(prefix + key, 1, 86400)
    refused = [
        pantry.jars.set(f"{prefix}a", 2, inf),
        pantry.jars.add(f"{prefix}c", 2, 1e308),
        pantry.visits.increment(prefix, ttl=inf),
        *(pantry.attempt(prefix + what, what) for what in ("page", "clear", "timer")),
    ]
    for call in refused:
        with suppress(Exception):
            await call
            raise SystemExit(f"{call} was not refused")


async def main(folder, storage, name):
    kind = globals()[name]
    async with open_raft("n1", state_machine=kind, storage=storage, network="memory:pantry", data_dir=folder) as raft:
        pantry = kind(raft, timeout=60)
        if not raft.is_pristine:
            print(json.dumps(await pantry.jars.items()))
            return
        await raft.initialize(["n1"])
        await fill(pantry, "1")
        applied = raft.metrics().value.last_applied.index
        raft.trigger().snapshot()
        await raft.wait(60).metrics(lambda now: bool(now.snapshot and now.snapshot.index >= applied), "")
        async with raft.open_session() as session:  # it stores the refusals
            await fill(kind(session, timeout=60), "2")
            os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
