"""The figures that pages show, taken from the full table in ``tests/benchmarks/results.md``."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

RESULTS = Path(__file__).resolve().parents[1] / "benchmarks" / "results.md"
HARDWARE = re.compile(r"^(CPython .+, .+ cores .+), full runs of (\S+), ", re.MULTILINE)
DURABLE = "processes, durable, {}, 100 B"

SNAPSHOT = "commits beside a snapshot of 1024 MiB, SQLite"

PERFORMANCE = (
    ("durable writes/s, 256 outstanding", DURABLE.format(256), "raftkit, remote client"),
    ("durable writes/s, 1 outstanding", "one write at a time", "raftkit"),
    ("durable writes/s, 64 outstanding, a POST for each", "a POST per write", "raftkit"),
    ("in-memory writes/s, 256 outstanding, all nodes in one process", "in process, 256, 100 B", "raftkit"),
    ("linearizable reads/s at the leader", "reads, 64", "raftkit, remote client, linearizable at the leader"),
    ("locks acquired and released/s, one client", "a lock acquired and released", "raftkit"),
    ("hand-over of a lock for which 1,000 wait", "hand-over of a lock", "raftkit, 1,000 wait"),
    ("next commit after a killed leader, median", "leader killed, next commit", "raftkit, p50 of 50 kills"),
    ("commits while 1 GiB of log is purged", SNAPSHOT, "while it is purged from the log"),
    ("memory of `kv`, 100 bytes a key", "kv with 1,000,000 keys of 11 B, values of 88 B", "raftkit, memory"),
    ("`raftkit kv get` in a shell", "a command in a shell", "raftkit kv get"),
    ("an idle node", "idle", "raftkit, each node"),
    ("*without Raft*: durable writes/s, 1 outstanding", "one write at a time", "bare relay"),
    ("*without Raft*: durable writes/s, a POST for each", "a POST per write", "bare relay"),
    ("*without Raft*: in-memory writes/s in one process", "in process, 256, 100 B", "kv without Raft"),
)
"""What a row is called on the page, and its case and contender."""
HEADLINES = (0, 1, 4, 7, 11)


class Figure(NamedTuple):
    value: str
    times: str
    ratio: str


@cache
def results() -> dict[tuple[str, str], Figure]:
    found = {}
    for line in RESULTS.read_text().splitlines():
        cells = [cell.strip() for cell in line.strip("|").split(" | ")]
        if len(cells) == 6 and ": " in cells[1]:
            found[cells[0], cells[1].partition(": ")[0]] = Figure(cells[2], cells[3], cells[4].rstrip("|").strip())
    return found


def table(rows: tuple[int, ...] = tuple(range(len(PERFORMANCE)))) -> str:
    hardware = HARDWARE.search(RESULTS.read_text())
    assert hardware is not None
    lines = [
        f"{hardware[1]}, {hardware[2]}; medians.",
        "",
        "| what | raftkit | p50 / p99 ms | compared |",
        "|---|---|---|---|",
    ]
    for number in rows:
        what, case, contender = PERFORMANCE[number]
        figure = results()[case, contender]
        value = figure.value.removesuffix(" ops/s").replace(" of election_timeout_max", " × `election_timeout_max`")
        lines.append(f"| {what} | {value} | {figure.times} | {figure.ratio} |")
    return "\n".join(lines) + "\n"
