"""Repeats cycles of ordinary work on a steady cluster, and fails if anything grows with their number.

A cycle runs in three rounds. The first fills what is bounded. A quantity leaks if it grows in both later ones, and
does so again when the cycle is measured twice more, with longer pauses and at last with longer rounds.
"""

import argparse
import asyncio
import logging
import random
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "support"))

import class_cycles  # noqa: F401 - importing a cycle registers it
import http_cycles  # noqa: F401
import key_cycles  # noqa: F401
import member_cycles  # noqa: F401
from bounds import shrink_bounded_buffers
from measuring import leaks_of
from mutants import MUTANTS
from worlds import CYCLES, WORLDS

from raftkit_core.testing import run_virtual

SHOWN_FINDINGS = 8


async def measure(world, cycle, folder):
    async with WORLDS[world](folder, cycle.machine).running() as running:
        return await leaks_of(running, cycle)


def run(world, name):
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        measuring = measure(world, CYCLES[name], Path(folder))
        found = run_virtual(measuring) if world == "memory" else asyncio.run(measuring)
    print(f"{'LEAK' if found else 'ok  '} {world}:{name} ({time.monotonic() - began:.0f} s)", flush=True)
    for what, amount in sorted(found.items(), key=lambda each: -each[1])[:SHOWN_FINDINGS]:
        print(f"     {amount:12,.1f} {what}, in each cycle", flush=True)
    return bool(found)


def main():
    known = [f"{world}:{name}" for name, cycle in CYCLES.items() for world in cycle.worlds]
    parser = argparse.ArgumentParser(prog="uv run python tests/suites/leaks", description=__doc__)
    parser.add_argument("cycles", metavar="WORLD:CYCLE", nargs="*", help=f"default: all of {', '.join(known)}")
    parser.add_argument("--sample", type=int, help="run only so many")
    parser.add_argument("--seed", type=int, default=1, help="chooses the sample")
    parser.add_argument("--mutant", choices=MUTANTS, help="bring a former leak back; its cycle must find it")
    options = parser.parse_args()
    if unknown := [each for each in options.cycles if each not in known]:
        parser.error(f"there is no cycle {unknown[0]}")
    logging.getLogger().addHandler(logging.NullHandler())
    logging.getLogger().setLevel(logging.INFO)
    shrink_bounded_buffers()
    if options.mutant:
        return not run(*MUTANTS[options.mutant]().split(":"))
    chosen = options.cycles or known
    if options.sample:
        chosen = random.Random(options.seed).sample(chosen, options.sample)
    return sum(run(*each.split(":")) for each in chosen) > 0


if __name__ == "__main__":
    sys.exit(main())
