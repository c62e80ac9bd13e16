"""Measures a node's free disk space and state size, and compacts its data when the disk runs short. Also updates the
limit above which the leader refuses writes.

Whatever cannot be measured counts as unlimited: a failed measurement is a warning, and never refuses a write or stops a
node.

The size of the log includes what the storage adds: in the segment log about 60 bytes and four or five copies of the
leader's id for each write, and in SQLite up to 48 bytes and the id for each entry.
"""

import asyncio
import logging
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftkit_core.config import Config, Never
from raftkit_core.engine.engine import Engine
from raftkit_core.kv.codec import BATCH_COMMANDS
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.jobs import Jobs
from raftkit_core.runtime.events import EventLog
from raftkit_core.runtime.views import WriteLimitView
from raftkit_core.runtime.write_limit import DISK_BYTES_PER_BYTE, NO_LIMIT, Limit
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.operations import MeasureSpace, SpaceReport
from raftkit_core.types.space import Space, UsesDisk
from raftkit_core.util.loop_thread import start_in_thread
from raftkit_core.util.timeouts import forget, seconds_for_bytes, until_set, within

log = logging.getLogger("raftkit.runtime")

MEASURE_PAUSE_SECONDS = 1.0
IDLE_MEASURE_SECONDS = 5.0
IDLE_MEASURE_HEARTBEATS = 50
"""An idle node with enough space measures it after ``IDLE_MEASURE_SECONDS``, or after this many heartbeat intervals if
that is longer. So a longer heartbeat interval lowers the whole cost of an idle node."""
MEASURE_PAUSE_SECONDS_MIN = 0.02
"""Shortest pause between two measurements, used while writes fill the reported space quickly."""
MEASURE_SECONDS = 0.5
HUNG_MEASURE_SECONDS = 10.0
COMPACT_SECONDS = 2.0
"""Minimum time between two compactions, in seconds. The time is longer if the snapshot is large."""
RELEASE_SECONDS = 60.0
RESERVE_SHARE_MAX = 1 / 4
"""On a small disk, the reserved free space is at most this fraction of the disk's size."""
WORTH_SHARE = 0.02
"""When disk space runs short, the node compacts its data early if that frees at least this fraction of the disk."""
WORTH_BYTES = 1024 * 1024
"""When disk space runs short, a state machine that stores its own data gets a new snapshot if its state is this many
bytes smaller than the old snapshot."""
_PURGE_SETTINGS = ("snapshot_policy", "max_in_snapshot_log_to_keep", "max_in_snapshot_log_bytes_to_keep")
_DEFAULTS = Config()


class Disk(NamedTuple):
    """As the fields of ``Space``."""

    free_bytes: int | None = None
    total_bytes: int | None = None
    free_inodes: int | None = None
    error: str | None = None


class SpaceMonitor:
    """Monitors free space in a background task, on each node that stores files or has a quota (``max_state_bytes``).
    ``latest`` is its last measurement."""

    def __init__(
        self, host: ServiceHost, core: WriteLimitView, jobs: Jobs, adapters: Sequence[UsesDisk], events: EventLog
    ) -> None:
        self._host = host
        self._core = core
        self._jobs = jobs
        self._adapters = adapters
        self._events = events
        self._id = core.engine.config.id
        self._folders = [folder for each in adapters if (folder := each.local_folder()) is not None]
        self.latest = Space()
        self._limits: dict[NodeId, Limit] = {}
        self._is_wanted = asyncio.Event()
        self._disk: asyncio.Future[Disk] | None = None
        self._disk_asked_at = 0.0
        self._warning: str | None = None
        self._is_refusing = False
        self._lacks_snapshot_space = False
        self._measured_index = -1
        """The last log index at the last measurement of the entries' overhead; at first that of an empty log."""
        self._compact_at = 0.0
        self._compacted_bytes = 0
        """The size of the state at the last compaction."""
        self._releasing: asyncio.Task[None] | None = None
        self._storage = next((each for each in adapters if isinstance(each, RaftLogStorage)), None)
        has_defaults = all(getattr(core.config, name) == getattr(_DEFAULTS, name) for name in _PURGE_SETTINGS)
        self._may_keep_log = has_defaults and self._storage is not None and self._storage.local_folder() is not None
        self._spare_log_bytes = 0
        self._former_state_bytes = _size_of_files(core.worker.machine) if core.worker.machine.durable else 0
        """Stands in for the snapshot's size while a durable machine has none."""
        host.handle(MeasureSpace, self._measure, SpaceReport)
        if self._folders or core.config.max_state_bytes:
            core.write_limit.on_half_way(self._is_wanted.set)
            core.worker.limit_snapshots(self._has_snapshot_space)
            host.run(self._run, "space")

    # --- this node --------------------------------------------------------------------------------------------------

    async def _measure(self, operation: MeasureSpace, timeout: float) -> SpaceReport:
        """Measure this node's free disk space and the size of its state now."""
        config, applied = self._core.config, self._core.worker.applied_index
        state_bytes, disk = await asyncio.gather(self._measure_state(), self._measure_disk())
        free_bytes, total_bytes, free_inodes, disk_error = disk
        reserve_bytes = min(config.disk_reserve_bytes, int((total_bytes or 0) * RESERVE_SHARE_MAX))
        working_bytes = self._next_snapshot_bytes(state_bytes) + self._mass_delete_bytes(state_bytes)
        self.latest = Space(
            free_bytes=free_bytes,
            total_bytes=total_bytes,
            needed_bytes=reserve_bytes and reserve_bytes + working_bytes,
            state_bytes=state_bytes,
            quota_bytes=config.max_state_bytes or None,
            free_inodes=free_inodes,
            disk_error=disk_error,
        )
        return SpaceReport(self.latest, applied)

    async def _measure_state(self) -> int | None:
        machine, errors = self._core.worker.machine, self._core.stalls.errors
        try:
            found = await within(machine.measure_state_bytes(), MEASURE_SECONDS, "a measurement")
            size_bytes = None if found is None else int(found)
        except TimeoutError:
            return self.latest.state_bytes  # The state machine is busy, so use the previous measurement.
        except Exception as error:
            if self._core.fatal is None:
                effect = "the size of the state is unknown, and max_state_bytes is not enforced"
                errors.failed(machine, "measure_state_bytes", error, effect, is_polled=True)
            return None
        errors.succeeded(machine, "measure_state_bytes")
        return size_bytes

    async def _measure_disk(self) -> Disk:
        """Measure the fullest disk in a thread. While a measurement hangs, no second one is started and the last values
        are returned."""
        if not self._folders:
            return Disk()
        if self._disk is None or self._disk.done():
            self._disk = start_in_thread(fullest_disk, self._folders)
            self._disk.add_done_callback(forget)
            self._disk_asked_at = self._host.now()
        # A running build has its room already, and ends by deleting the last snapshot.
        returning_bytes = min(self._core.worker.builder.written_bytes or 0, self._snapshot_bytes)
        disk, latest = self._disk, self.latest
        await asyncio.wait([disk], timeout=MEASURE_SECONDS)
        if disk.done():
            found = Disk(*disk.result() or ())
            return found if found.free_bytes is None else found._replace(free_bytes=found.free_bytes + returning_bytes)
        hangs = self._host.now() - self._disk_asked_at > HUNG_MEASURE_SECONDS
        error = "the measurement hangs" if hangs else latest.disk_error
        return Disk(latest.free_bytes, latest.total_bytes, latest.free_inodes, error)

    def _measure_log(self) -> None:
        """Tell the snapshot policy what an entry takes on the disk beside its payload. For small writes that arrive one
        at a time, that is most of the log."""
        core = self._core
        log_ids = self._core.engine.state.log
        start = log_ids.first_index if core.worker.machine.durable else self._snapshot_index + 1
        storage = self._storage
        try:
            size_bytes = 0 if storage is None else storage.overhead_bytes(start)
        except Exception as error:
            core.stalls.errors.failed(storage, "overhead_bytes", error, "the log may outgrow the snapshot policy")
            return
        if size_bytes > 0 and start <= log_ids.last_index and log_ids.last_index != self._measured_index:
            self._measured_index = log_ids.last_index
            core.notify(core.event(Engine.handle_entry_overhead), size_bytes // (log_ids.last_index + 1 - start))

    def _next_snapshot_bytes(self, state_bytes: int | None) -> int:
        """Estimate the size of the next snapshot. If the machine does not know its size, assume that it has kept every
        byte since its last snapshot."""
        if state_bytes is not None:
            return state_bytes
        return self._last_known_bytes + self._core.engine.state.log_sizes.after(self._snapshot_index)

    def _mass_delete_bytes(self, state_bytes: int | None) -> int:
        """Deletes are never refused, but ``sqlite-kv`` may write all that a batch frees to its write-ahead log."""
        if not getattr(self._core.worker.machine, "_raftkit_overwrites_deleted", False):
            return 0
        return min(state_bytes or 0, BATCH_COMMANDS * self._core.config.max_entry_bytes)

    def note_deleted_snapshot(self, size_bytes: int) -> None:
        self._former_state_bytes = size_bytes

    @property
    def _last_known_bytes(self) -> int:
        return self._snapshot_bytes or self._former_state_bytes

    def _offer_spare_log(self) -> None:
        """Let the leader keep as much log for absent members as the state is large, in half of the disk's room."""
        core = self._core
        space = self.latest
        size_bytes = 0
        if self._may_keep_log and space.spare_disk_bytes is not None and not space.is_disk_low:
            room_bytes = (space.spare_disk_bytes + core.engine.state.log_sizes.held) // 2
            size_bytes = min(space.state_bytes or self._last_known_bytes, room_bytes)
        if size_bytes != self._spare_log_bytes:
            self._spare_log_bytes = size_bytes
            core.notify(core.event(Engine.handle_spare_log_bytes), size_bytes)

    @property
    def _snapshot_bytes(self) -> int:
        snapshot = self._core.engine.state.snapshot
        return 0 if snapshot is None else snapshot.size_bytes

    @property
    def _snapshot_index(self) -> int:
        snapshot = self._core.engine.state.snapshot
        return -1 if snapshot is None else index_of(snapshot.last_log_id)

    def _has_snapshot_space(self) -> bool:
        """Whether a snapshot may fit on the disk. If the machine does not know its size, only the attempt can tell."""
        space = self.latest
        size_bytes = self._snapshot_bytes if space.state_bytes is None else space.state_bytes
        lacks = space.needed_bytes > 0 and space.free_bytes is not None and space.free_bytes < size_bytes
        if lacks and not self._lacks_snapshot_space:
            self._announce(logging.ERROR, f"builds no snapshot: it {space.describe_disk()}")
        self._lacks_snapshot_space = lacks
        return not lacks

    def _free_space(self) -> None:
        """Compact the data if that frees more than ``WORTH_SHARE`` of the disk, or if a write of the maximum size would
        be refused. Then shrink the storage's files."""
        core = self._core
        space = self.latest
        outdated_bytes = 0 if space.state_bytes is None else max(self._snapshot_bytes - space.state_bytes, 0)
        is_worth_it = core.engine.state.log_sizes.held + outdated_bytes > (space.total_bytes or 0) * WORTH_SHARE
        is_full = (space.spare_disk_bytes or 0) < DISK_BYTES_PER_BYTE * core.config.max_entry_bytes
        if (is_worth_it or is_full) and not isinstance(core.config.snapshot_policy, Never):
            self._compact()
        if self._releasing is None or self._releasing.done():
            self._releasing = self._jobs.spawn(self._release(), f"release-space-{self._id}")

    def _compact(self) -> None:
        """Replace the snapshot by a current one, and delete the whole log before it."""
        core, now = self._core, self._core.clock.monotonic()
        # Deletes end the pause between compactions. Otherwise the nodes that are not pausing would let writes resume,
        # and this node's log would fill the space that its next snapshot needs.
        state_bytes = self.latest.state_bytes
        has_halved = state_bytes is not None and state_bytes < self._compacted_bytes / 2
        if (now >= self._compact_at or has_halved) and self._is_snapshot_outdated():
            self._compacted_bytes = state_bytes or 0
            self._compact_at = now + seconds_for_bytes(COMPACT_SECONDS, self._snapshot_bytes)
            if state_bytes is not None:  # an attempt that does not fit then costs nothing
                core.worker.builder.end_pause()
            core.notify(core.event(lambda engine, now: engine.handle_trigger_snapshot()))
        core.notify(core.event(Engine.handle_trigger_purge), core.worker.applied_index)

    def _is_snapshot_outdated(self) -> bool:
        worker = self._core.worker
        state_bytes = self.latest.state_bytes
        if self._core.engine.machine_keeps_state:
            return state_bytes is not None and self._snapshot_bytes > state_bytes + WORTH_BYTES
        return worker.applied_index > self._snapshot_index

    async def _release(self) -> None:
        for adapter in self._adapters:
            try:
                await within(adapter.release_disk_space(), RELEASE_SECONDS, "releasing disk space")
            except Exception as error:
                if self._core.fatal is None:
                    self._core.stalls.errors.failed(adapter, "release_disk_space", error, "its files do not shrink")

    # --- the cluster ------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        core = self._core
        while core.fatal is None:
            self._is_wanted.clear()
            seen = core.engine.state.log.last
            self._measure_log()
            await self._update()
            self._report_changes()
            self._offer_spare_log()
            if self.latest.is_disk_low and self.latest.needed_bytes:
                self._free_space()
            await self._pause(seen)

    async def _pause(self, seen: LogId | None) -> None:
        await asyncio.sleep(MEASURE_PAUSE_SECONDS_MIN)
        await until_set(self._is_wanted, MEASURE_PAUSE_SECONDS)
        if self._core.engine.state.log.last == seen and self._warning is None:
            idle_seconds = max(
                IDLE_MEASURE_SECONDS, IDLE_MEASURE_HEARTBEATS * self._core.engine.config.heartbeat_interval
            )
            with self._host.on_applied(lambda results: self._is_wanted.set()):
                await until_set(self._is_wanted, idle_seconds - asyncio.get_running_loop().time() % idle_seconds)

    async def _update(self) -> None:
        """Update the limit above which writes are refused, from the free space of the voters.

        The limit is updated after each voter's report, so that a slow node delays nothing. A follower uses its own
        space, so that it has a limit as soon as it becomes leader.
        """
        core = self._core
        voters = [node for node in core.in_contact() if core.engine.effective.is_voter(node) or node == self._id]

        async def update(node: NodeId) -> None:
            self._limits[node] = await self._limit_of(node)
            core.write_limit.set(self._limits, voters)

        self._limits = {node: self._limits.get(node, self._limits.get(self._id, NO_LIMIT)) for node in voters}
        await asyncio.gather(*map(update, voters))

    async def _limit_of(self, node: NodeId) -> Limit:
        try:
            timeout = 2 * MEASURE_SECONDS * self._core.engine.config.timeout_factor
            report: SpaceReport = await self._host.ask(node, MeasureSpace(), timeout)
        except Exception as error:
            # A slow node keeps its last limit. One that refuses the call counts as unlimited.
            return self._limits[node] if getattr(error, "outcome", None) == "unknown" else NO_LIMIT
        return self._core.write_limit.limit_of(node, report)

    def _report_changes(self) -> None:
        warning = self.latest.warning()
        if warning is not None and self._warning is None:
            self._announce(logging.WARNING, warning if self.latest.disk_error else f"runs short of space: it {warning}")
        elif warning is None and self._warning is not None:
            self._announce(logging.INFO, "has enough space again")
        self._warning = warning
        refusal = self._core.write_limit.refusal if self._core.engine.is_leader else None
        if refusal is not None and not self._is_refusing:
            self._announce(logging.ERROR, f"refuses writes: {refusal}")
        elif refusal is None and self._is_refusing and self._core.engine.is_leader:
            self._announce(logging.WARNING, "accepts writes again")
        self._is_refusing = refusal is not None

    def _announce(self, level: int, message: str) -> None:
        log.log(level, "node %s %s", self._id, message)
        self._events.add("space", message)


def _size_of_files(adapter: UsesDisk) -> int:
    with suppress(Exception):  # the file watch reports it
        return sum(path.stat().st_size for path in adapter.local_files())
    return 0


def fullest_disk(folders: Sequence[Path]) -> Disk:
    """Measure the disk with the least free space, and the fewest free inodes of any. Blocks."""
    sizes = []
    inodes = []
    problem = None
    for folder in folders:
        try:
            usage = shutil.disk_usage(folder)
            if usage.total > 0:  # some file systems report a size of 0, and many have no limit on files
                sizes.append((usage.free, usage.total))
            if hasattr(os, "statvfs") and (stats := os.statvfs(folder)).f_files > 0:
                inodes.append(stats.f_favail)
        except OSError as error:
            problem = error.strerror or type(error).__name__
    free_bytes, total_bytes = min(sizes, default=(None, None))
    return Disk(free_bytes, total_bytes, min((each for each in inodes if each >= 0), default=None), problem)
