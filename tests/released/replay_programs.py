"""Prints what random programs do to a replicated class under the rules of 0.1.13. That release runs it too."""

import asyncio
import json
import logging
import re
from random import Random

from core.replicated.random_programs import random_class, shown
from raftkit_core.errors import CommandRejected, ConfigError
from raftkit_core.replicated.machine import machine_type


async def replay(seed):
    """The outcomes, the state and the snapshot. 0.1.13 crashes on some programs; those end there."""
    random, seen = Random(seed), []
    try:
        machine = machine_type(random_class(random)[0])()
    except (ConfigError, RecursionError, TypeError):  # 0.1.13 cannot define some generic records
        return None
    if hasattr(machine, "system_level"):
        machine.system_level = 3
        machine.reset()
    try:
        for _ in range(30):
            try:
                seen.append(machine.apply(machine.schema.methods["run"].call((random.getrandbits(32), []), {})))
            except CommandRejected as refusal:
                # The position of an item in a set differs between processes: Python 3.11 hashes None by its address.
                seen.append(re.sub(r"\[\d+]", "[…]", refusal.message))
        snapshot = b"".join([chunk async for chunk in machine.snapshot()])
    except Exception as error:
        return {"seen": seen, "crash": type(error).__name__}
    return {"seen": seen, "state": shown(machine.get_state()), "snapshot": snapshot.hex()}


async def main():
    print(json.dumps([await replay(seed) for seed in range(600)]))


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main())
