"""The figures that pages show, taken from the full table in ``tests/benchmarks/results.md``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

RESULTS = Path(__file__).resolve().parents[1] / "benchmarks" / "results.md"
HARDWARE = re.compile(r"^(CPython .+, .+ cores .+), full runs of (\S+), ", re.MULTILINE)
DURABLE = "processes, durable, {}, 100 B"

SNAPSHOT = "commits beside a snapshot of 1024 MiB, SQLite"

RESTART = "a follower's first answer after 1,000,000 writes and a restart"
LOCK = "a lock acquired and released"

PERFORMANCE = (
    ("durable writes/s, 256 outstanding", DURABLE.format(256), "raftkit, remote client"),
    ("durable writes/s, 1 outstanding", "one write at a time", "raftkit"),
    ("durable writes/s, 64 outstanding, a POST for each", "a POST per write", "raftkit"),
    ("in-memory writes/s, 256 outstanding, all nodes in one process", "in process, 256, 100 B", "raftkit"),
    ("linearizable reads/s at the leader", "reads, 64", "raftkit, remote client, linearizable at the leader"),
    ("next commit after a killed leader, median", "leader killed, next commit", "raftkit, p50 of 50 kills"),
    ("an idle node", "idle", "raftkit, each node"),
    ("locks acquired and released/s, one client", LOCK, "raftkit"),
    ("hand-over of a lock for which 1,000 wait", "hand-over of a lock", "raftkit, 1,000 wait"),
    ("durable writes/s, 64 outstanding, while 1,000 wait", "writes beside a lock", "raftkit, 1,000 wait"),
    ("commits while 64 MiB of log are purged", "commits while 64 MiB of log are purged", "raftkit"),
    ("commits while 1 GiB is purged, with a million keys; one run", SNAPSHOT, "while it is purged from the log"),
    ("a follower's first answer after a restart: a million entries, no snapshots", RESTART, "no snapshots"),
    ("the same with the default snapshot policy", RESTART, "default policy"),
    ("the same after four million entries", RESTART, "default policy, four times as many writes"),
    ("memory of `kv`, 100 bytes a key", "kv with 1,000,000 keys of 11 B, values of 88 B", "raftkit, memory"),
    ("`raftkit kv get` in a shell", "a command in a shell", "raftkit kv get"),
)
"""What a row is called on the page, and its case and contender."""
HEADLINES = tuple(PERFORMANCE[number] for number in (0, 1, 4, 5, 6))
COSTS = (
    ("bare relay: durable writes/s, 1 outstanding", "one write at a time", "bare relay"),
    ("CPU time of the leader's loop for such a write", "one write at a time, CPU", "the leader's event loop"),
    ("bare relay: durable writes/s, a POST for each", "a POST per write", "bare relay"),
    ("etcd: the same by POST instead of gRPC", "a POST per write", "etcd by POST"),
    ("CPU time of the leader's loop for a POST", "a POST per write, CPU", "the leader's event loop"),
    ("CPU time of the client for a POST", "a POST per write, CPU", "the client"),
    ("etcd: round trips of a lock", f"{LOCK}, round trips", "etcd 3.4.23, aetcd's lock"),
    ("etcd: locks/s with one lease for all", LOCK, "etcd 3.4.23, one lease for all locks"),
    ("three `kv` machines without Raft: writes/s, 256 outstanding", "in process, 256, 100 B", "kv without Raft"),
    ("importing aiohttp, click, msgspec and pluggy", "a command in a shell", "importing its libraries"),
)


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


def table(rows: Sequence[tuple[str, str, str]] = PERFORMANCE) -> str:
    hardware = HARDWARE.search(RESULTS.read_text())
    assert hardware is not None
    return f"{hardware[1]}, {hardware[2]}; medians.\n\n{rows_of(rows, 'raftkit')}"


def rows_of(rows: Sequence[tuple[str, str, str]], heading: str) -> str:
    lines = [f"| what | {heading} | p50 / p99 ms | compared |", "|---|---|---|---|"]
    for what, case, contender in rows:
        figure = results()[case, contender]
        value = figure.value.removesuffix(" ops/s").replace(" of election_timeout_max", " × `election_timeout_max`")
        lines.append(f"| {what} | {value} | {figure.times} | {figure.ratio} |")
    return "\n".join(lines) + "\n"
