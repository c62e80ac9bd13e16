"""The rate of writes in one process, relative to the first release. It needs the whole git history."""

from __future__ import annotations

import tempfile
from pathlib import Path

from ..bench_against_commit import ROOT, SOURCES, WRITES, extract, turn
from ..measure import Pace, Row, figure

FIRST_RELEASE = "a6d90c5"


async def against_first_release(pace: Pace) -> list[Row]:
    rows = []
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        trees = [ROOT, extract(FIRST_RELEASE, SOURCES, Path(folder))]
        for callers in WRITES:
            times = [turn(trees, callers, []) for _ in range(2 * pace.runs)]
            what = "writes in one process: " + ("one at a time" if callers == 1 else f"{callers} outstanding")
            rows += [
                figure(what, "per second of CPU time", *(1e6 / ours for ours, _ in times)),
                figure(f"{what}, compared with 0.1.0", "times its rate", *(theirs / ours for ours, theirs in times)),
            ]
    return rows
