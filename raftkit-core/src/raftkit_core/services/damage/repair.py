"""Checks the snapshot and the log in the background, and rebuilds them from the state in memory if they are damaged.

A damaged snapshot is replaced by a new one. For a damaged log, the storage rewrites what its ``open`` reads, and the
node purges the unreadable entries behind a snapshot. A repair counts only once a check passes. Until then the node has
a flaw, because it might not start again.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from zlib import crc32

from raftkit_core.engine.engine import Engine
from raftkit_core.errors import StorageError
from raftkit_core.requests.host import ServiceHost
from raftkit_core.runtime.events import EventLog
from raftkit_core.runtime.views import LogView
from raftkit_core.services.damage.checks import check_log, check_snapshot, unreadable_entries
from raftkit_core.storage.guard import is_unreadable
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.types.log_id import index_of
from raftkit_core.types.soundness import LOG, SNAPSHOT, STATE_MACHINE, sole_copy_advice
from raftkit_core.util.timeouts import seconds_for_bytes, until_set

log = logging.getLogger("raftkit.runtime")

FIRST_CHECK_SECONDS = 10.0
"""The first check begins between this time and half as much again after the start."""
CHECK_INTERVAL_SECONDS = 24 * 3600.0
CHECK_RETRY_SECONDS = 600.0
BUSY_PAUSE_SECONDS = 0.25
"""The pause between two steps of a check while entries are written. A step delays the writes that meet it by about a
millisecond, so this keeps those writes well below one in a hundred."""
IDLE_PAUSE_SECONDS = 0.02
REPAIR_RETRY_SECONDS = 1.0
REPAIR_RETRY_SECONDS_MAX = 600.0
REPAIR_STEP_SECONDS = 60.0
"""The least time for which a repair waits for entries to be applied, for a snapshot, or for a purge."""
REPAIR_POLL_SECONDS = 0.05
ERRORS_KEPT = 16


class Repair:
    """Keeps the list of damaged parts, and has a job for the checks and one for the repairs."""

    def __init__(self, host: ServiceHost, core: LogView, snapshots: RaftSnapshotStorage, events: EventLog) -> None:
        self._core = core
        self._snapshots = snapshots
        self._events = events
        self._id = host.node_id
        self._damaged: dict[str, deque[StorageError]] = {}
        """The damaged parts, each with the latest different errors."""
        self._reported: set[str] = set()
        """The parts that were found damaged since their last repair began."""
        self._is_wanted = asyncio.Event()
        self._seen_index = -1
        self.cannot_rewrite_log: Callable[[], None] = lambda: None
        """Called when the log's storage has not replaced its files."""
        self.checked_at_ms: int | None = None
        host.run(self._check_regularly, "file-checks")
        host.run(self._repair_on_demand, "repairs")

    @property
    def damaged(self) -> tuple[str, ...]:
        return tuple(sorted(self._damaged))

    def found(self, part: str, error: StorageError) -> None:
        """Report damage in ``part``, and repair it if that is possible."""
        if part not in self._damaged:
            self._damaged[part] = deque(maxlen=ERRORS_KEPT)
            self.announce(logging.ERROR, f"has found damage in its {part}, so its disk may be failing: {error.message}")
            if part == STATE_MACHINE:
                self._core.notify(self._core.event(Engine.handle_damaged_machine), True)
                if self._is_sole_voter():
                    self.announce(logging.ERROR, f"cannot repair it while it runs: {sole_copy_advice(self._id)}")
        # A peer that waits has the same error reported again and again, which must not shorten the backoff.
        if all(error.message != each.message for each in self._damaged[part]):
            self._damaged[part].append(error)
            self._reported.add(part)
            self._is_wanted.set()

    def errors(self, part: str) -> list[StorageError]:
        return list(self._damaged.get(part, ()))

    def note_state_is_back(self, what: str) -> None:
        del self._damaged[STATE_MACHINE]
        self._core.notify(self._core.event(Engine.handle_damaged_machine), False)
        self.announce(logging.WARNING, f"has the {what} of its {STATE_MACHINE} again")

    async def until_state_is_saved(self) -> None:
        """Wait until the snapshot and the log can rebuild the state machine. Raises: StorageError, TimeoutError."""
        core = self._core
        state = core.engine.state
        core.worker.builder.end_pause()
        core.notify(core.event(Engine.handle_damaged_machine), True)
        await self._until_built(
            lambda: not core.engine.machine_keeps_state and (state.log.purged is None or state.has_usable_snapshot)
        )

    def _is_sole_voter(self) -> bool:
        return set(self._core.engine.effective.voter_ids) == {self._id}

    def repaired(self, how: str) -> None:
        self._events.counters.repairs += 1
        self.announce(logging.WARNING, how)

    def announce(self, level: int, message: str) -> None:
        log.log(level, "node %s %s", self._id, message)
        self._events.add("damage", message)

    def describe_purge(self) -> str:
        """Say how far the log goes back, after damaged entries were purged."""
        purged = index_of(self._core.engine.state.log.purged)
        history = ", so point-in-time recovery cannot go back before that" if self._core.config.history_bytes else ""
        return f"has purged its log up to entry {purged}{history}"

    # --- the background check -----------------------------------------------------------------------------------------

    async def _check_regularly(self) -> None:
        share = crc32(self._core.engine.config.store_id.encode()) / 2**32  # so the groups of a process take turns
        await asyncio.sleep(FIRST_CHECK_SECONDS * (1 + share / 2))
        while True:
            if self._core.file_faults.is_withdrawn:
                await asyncio.sleep(CHECK_RETRY_SECONDS)
                continue
            is_done = await self._check(SNAPSHOT, self._snapshots, partial(check_snapshot, self._core, self._snapshots))
            is_done &= await self._check(LOG, self._core.writer.storage, partial(check_log, self._core))
            if is_done:
                self.checked_at_ms = int(self._core.clock.wall() * 1000)
            await asyncio.sleep(CHECK_INTERVAL_SECONDS if is_done else CHECK_RETRY_SECONDS)

    async def _check(self, part: str, adapter: object, check: Callable[..., Awaitable[object]]) -> bool:
        """Return whether the check has come to a result."""
        core = self._core
        errors = core.stalls.errors
        repairs = self._events.counters.repairs
        try:
            await check(self._pause)
        except Exception as error:
            if core.fatal is not None or core.file_faults.is_withdrawn:
                return False
            if part == LOG and core.file_faults.waits_for_log(error):
                return False
            if not is_unreadable(error):
                errors.failed(adapter, "check_files", error, f"the {part} is not checked for damage", is_polled=True)
                return False
            if self._events.counters.repairs != repairs:  # it may have read a file that is replaced by now
                return await self._check(part, adapter, check)
            self.found(part, error)
        errors.succeeded(adapter, "check_files")
        return True

    async def _pause(self) -> None:
        seen, self._seen_index = self._seen_index, self._core.engine.state.log.last_index
        await asyncio.sleep(IDLE_PAUSE_SECONDS if seen == self._seen_index else BUSY_PAUSE_SECONDS)

    # --- repairs ------------------------------------------------------------------------------------------------------

    async def _repair_on_demand(self) -> None:
        pause = REPAIR_RETRY_SECONDS
        failed: dict[str, str] = {}
        while True:
            await until_set(self._is_wanted, pause if failed else None)
            self._is_wanted.clear()
            for part, repair in ((LOG, self._repair_log), (SNAPSHOT, self._repair_snapshot)):
                before = failed.pop(part, None)
                is_due = part in self._reported or (before is not None and part in self._damaged)
                if is_due and (reason := await self._attempt(part, repair)) is not None:
                    failed[part] = reason
                    if reason != before:
                        self.announce(logging.ERROR, f"cannot repair its {part} yet: {reason}")
            pause = min(2 * pause, REPAIR_RETRY_SECONDS_MAX) if failed else REPAIR_RETRY_SECONDS
            await asyncio.sleep(REPAIR_RETRY_SECONDS)

    async def _attempt(self, part: str, repair: Callable[[], Awaitable[None]]) -> str | None:
        """Return why the repair has failed; None if there is nothing more to try."""
        self._reported.discard(part)
        try:
            await repair()
        except Exception as error:  # a plugin may raise anything, and a failed repair must not stop the node
            self._core.check_running()
            return str(error) or type(error).__name__
        return None

    def _finish(self, part: str, how: str) -> None:
        del self._damaged[part]
        self._reported.discard(part)
        self.repaired(f"has repaired its {part}{how}")

    async def _repair_snapshot(self) -> None:
        core = self._core
        state = core.engine.state
        damaged = state.snapshot
        core.file_faults.replace_snapshot()
        await self._until_built(lambda: state.snapshot is not None and state.snapshot is not damaged)
        await check_snapshot(core, self._snapshots, _no_pause)
        self._finish(SNAPSHOT, ": it has built a new one")

    async def _repair_log(self) -> None:
        core = self._core
        state = core.engine.state
        purged = state.log.purged
        is_rewritten = False
        try:
            is_rewritten = not core.file_faults.is_withdrawn and await core.writer.storage.rewrite_files()
        finally:
            if not is_rewritten:
                self.cannot_rewrite_log()
        if core.file_faults.is_withdrawn:
            return
        await self._purge_damaged_entries()
        done = "" if state.log.purged == purged else f"; it {self.describe_purge()}"
        if is_rewritten and await check_log(core, _no_pause):
            self._finish(LOG, done)
        else:
            self._damaged[LOG].clear()  # other entries may fail with the same words
            advice = sole_copy_advice(self._id) if self._is_sole_voter() else "replace its data"
            self.announce(logging.ERROR, f"cannot tell whether its log would open again, so {advice}{done}")

    async def _purge_damaged_entries(self) -> None:
        core = self._core
        state = core.engine.state
        end = state.log.last_index  # all later entries go to new files
        damaged = [index async for index, _ in unreadable_entries(core, _no_pause)]
        await self._purge(max(damaged, default=-1))  # a peer may wait for this before the rest can be committed
        await self._until(lambda: index_of(state.applied) >= min(end, state.log.last_index), "its entries are applied")
        try:
            await check_log(core, _no_pause)
        except StorageError as error:
            if not is_unreadable(error):
                raise
            await self._purge(index_of(state.applied))  # it is not known which entries depend on the damaged file

    async def _purge(self, index: int) -> None:
        """Purge the applied entries up to ``index``, and wait until that is durable."""
        core = self._core
        state = core.engine.state
        if index < state.log.first_index:
            return

        def is_covered() -> bool:
            return state.snapshot is not None and index_of(state.snapshot.last_log_id) >= index

        if not core.engine.machine_keeps_state:
            await self._ensure_intact_snapshot()  # the purge leaves it as the only copy on this disk
            if not is_covered():
                core.notify(core.event(Engine.handle_damaged_entries), index)  # this may serve a peer already
                core.worker.builder.end_pause()
                core.notify(core.event(lambda engine, now: engine.handle_trigger_snapshot()))
                await self._until_built(is_covered)
        core.notify(core.event(Engine.handle_damaged_entries), index)
        await self._until(lambda: index < state.log.first_index, "the damaged entries are purged")
        written = state.io.last_io
        await self._until(lambda: state.io.flushed_io >= written, "the purge is durable")

    async def _ensure_intact_snapshot(self) -> None:
        try:
            await check_snapshot(self._core, self._snapshots, _no_pause)
        except StorageError as error:
            if not is_unreadable(error):
                raise
            self.found(SNAPSHOT, error)
            await self._repair_snapshot()

    async def _until_built(self, is_built: Callable[[], bool]) -> None:
        builder = self._core.worker.builder
        failures = builder.failures
        await self._until(lambda: is_built() or builder.failures > failures, "a snapshot is built")
        if not is_built():
            raise StorageError(f"it cannot build a snapshot: {builder.error}", subject="snapshot")

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        """Raises: TimeoutError, Fatal."""
        core = self._core
        began = core.clock.monotonic()
        while not condition():
            size_bytes = (core.worker.builder.written_bytes or 0) + core.engine.state.log_sizes.held
            if core.clock.monotonic() - began > seconds_for_bytes(REPAIR_STEP_SECONDS, size_bytes):
                raise TimeoutError(f"it has timed out waiting until {what}")
            await asyncio.sleep(REPAIR_POLL_SECONDS)
            core.check_running()


async def _no_pause() -> None:
    await asyncio.sleep(0)
