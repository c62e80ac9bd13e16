"""Clusters that can serve exactly ``capacity`` calls a second, each for another reason."""

import asyncio
from collections import Counter
from random import Random

import msgspec

from raftkit_core import Replicated, command, query
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.replicated.machine import machine_maker
from raftkit_core.runtime import backlog, log_writer
from raftkit_core.types.keys import KeyRange, Range

CAPACITY = 20
LARGE_VALUE = Random(0).randbytes(12_000)
BYTES_PER_SECOND = CAPACITY * (len(LARGE_VALUE) + 300)
"""With the headers of a write, and its share of the heartbeats."""


class Report(msgspec.Struct):
    name: str


class SlowKeys(KvStateMachine):
    """Takes ``write_seconds`` for each write of the load. Ranges and reports share one slow processor."""

    new_in = KvStateMachine.new_in
    query_type = Report
    write_seconds = 0
    STEPS = 2

    def __init__(self):
        super().__init__()
        self.applied_keys = Counter()
        self._processor = asyncio.Lock()

    async def apply(self, batch):
        keys = [key for entry in batch.entries if (key := getattr(entry.command, "key", "")).startswith("load/")]
        self.applied_keys.update(keys)
        await asyncio.sleep(len(keys) * self.write_seconds)
        return super().apply(batch)

    def query_in_steps(self, query):
        is_slow = isinstance(query, Report) or (isinstance(query, Range) and isinstance(query.keys, KeyRange))
        return self._slowly(query) if is_slow else super().query_in_steps(query)

    async def _slowly(self, query):
        for _ in range(self.STEPS):
            async with self._processor:
                await asyncio.sleep(1 / CAPACITY / self.STEPS)
        return query.name if isinstance(query, Report) else self.query(query)


class Archive(Replicated, name="archive/1", run_on="leader"):
    counts: dict[str, int]
    last: bytes = b""
    longest_delay_ms: int = 0
    rung_at_ms: int = 0

    @command
    def store(self, key: str, value: bytes) -> None:
        self.counts[key] = self.counts.get(key, 0) + 1
        self.last = key.encode() + value

    @command
    def ring(self) -> None:
        if self.rung_at_ms:
            self.longest_delay_ms = max(self.longest_delay_ms, self.time_ms - self.rung_at_ms - 1000)
        self.rung_at_ms = self.time_ms
        self.after(ms=1000).ring()

    @query
    def delay_ms(self) -> int:
        return max(self.longest_delay_ms, self.time_ms - self.rung_at_ms - 1000)

    @query
    def stored(self) -> dict[str, int]:
        return dict(self.counts)


class Apply:
    make_machine = SlowKeys
    call = "put"
    """The method of the way in."""
    value = b"small"
    capacity = CAPACITY

    def scale_limits(self, patch):
        pass

    def narrow(self, cluster):
        for host in cluster.members:
            host.machine.write_seconds = 1 / self.capacity


class Costly(Apply):
    """The slowest commands beside which a timeout of 2 s must do."""

    capacity = 10


class SlowFollowers(Apply):
    def narrow(self, cluster):
        for host in cluster.members:
            host.machine.write_seconds = (1 if host is cluster.leader else 1.2) / CAPACITY


class Disk(Apply):
    """Stands for the slowest disk that the manual supports, of 4 MB/s, with all sizes at a sixteenth."""

    value = LARGE_VALUE

    def scale_limits(self, patch):
        patch.setattr(log_writer, "MAX_BATCH_BYTES", log_writer.MAX_BATCH_BYTES // 16)
        patch.setattr(backlog, "LIGHT_BYTES", backlog.LIGHT_BYTES // 16)

    def narrow(self, cluster):
        for host in cluster.members:
            self._slow_down(host.disk)

    def _slow_down(self, disk):
        def begin(parts, life, original=disk.begin):
            size = sum(len(part.payload) for kind, part in parts if kind == "entry")
            disk.latency = (0.001 + size / BYTES_PER_SECOND,) * 2
            return original(parts, life)

        disk.at_once = 0
        disk.begin = begin


class DiskOfAClass(Disk):
    make_machine = staticmethod(machine_maker(Archive))
    call = "store"


class Link(Apply):
    value = LARGE_VALUE

    def narrow(self, cluster):
        names = [host.name for host in cluster.members]
        cluster.loop.network.narrow(names, names, BYTES_PER_SECOND)


class Uplink(Link):
    """Only the way from the followers to the leader is narrow."""

    def narrow(self, cluster):
        cluster.loop.network.narrow(["n2", "n3"], ["n1"], BYTES_PER_SECOND)


class Ranges(Apply):
    call = "range"


class Reports(Apply):
    call = "report"


BOTTLENECKS = {
    "apply": Apply(),
    "costly": Costly(),
    "disk": Disk(),
    "link": Link(),
    "ranges": Ranges(),
    "reports": Reports(),
    "class": DiskOfAClass(),
    "uplink": Uplink(),
    "followers": SlowFollowers(),
}
