"""The trial of the pending migrations: on a copy, and within the limits of a command. A leader runs it before it
records its types, and ``check deploy`` and a restore run it on a backup."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.leader.machine import LeaderMachine
from raftkit_core.replicated.leader.unapplied import Unapplied
from raftkit_core.replicated.leader.working_copy import WorkingCopy
from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.replicated.running.migration_pages import PageSize
from raftkit_core.replicated.schema import MethodCall
from raftkit_core.replicated.tracking.interrupter import Interrupter
from raftkit_core.util.checkpoint import checkpoint
from raftkit_core.util.method_threads import MethodThread

log = logging.getLogger("raftkit")

PROGRESS_SECONDS = 5.0
BLOCK_SECONDS = 0.05
"""How long the event loop waits for the thread of a page, before it polls."""
POLL_SECONDS = 0.001

type NextEntry = Callable[[], tuple[int, int]]
"""Gives the log index and the cluster time of the next page. What it raises ends the trial."""


class _OverLimit(Exception):
    """A page of the trial is too slow or too large."""


async def run_in_pages(
    machine: ReplicatedMachine,
    run: Callable[[MethodCall], Awaitable[None]],
    now: Callable[[], float],
    command_seconds: float,
    doing: str = "runs",
) -> None:
    """Pass each page of the pending migrations to ``run``, which raises its refusal. Raises: MigrationFailed."""
    migrations = machine.migrations
    while (migration := migrations.pending) is not None:
        size = PageSize(migration, command_seconds)
        log.info("%s: %s %s", machine.name, migrations.describe(), doing)
        logged_at = now()
        while migrations.pending is migration:
            if (began := now()) > logged_at + PROGRESS_SECONDS:  # it is long, and callers wait
                log.warning("%s: %s %s", machine.name, migrations.describe(), doing)
                logged_at = began
            try:
                await run(migrations.page(migration, size))
            except CommandRejected as refusal:
                if not size.shrink():
                    raise migrations.failed(refusal) from refusal.__context__
            except _OverLimit:
                if not size.shrink():
                    way = ", so give it each=" if migration.each is None else ""
                    raise migrations.failed(f"it takes too long or changes too much for one command{way}") from None
            else:
                size.note_success(now() - began)


async def try_migrations(
    machine: LeaderMachine, next_entry: NextEntry, now: Callable[[], float], command_seconds: float
) -> None:
    """Run the trial. ``machine`` must run no commands meanwhile. Raises: MigrationFailed."""
    copy = WorkingCopy(machine, Unapplied(machine._unapplied.lock))
    for _ in copy.copy_large():
        await checkpoint()

    async def try_page(call: MethodCall) -> None:
        await checkpoint()
        copy.date = machine.wall()
        await _try_page(copy, partial(copy.run, call, *next_entry()), now, command_seconds)

    await run_in_pages(copy.machine, try_page, now, command_seconds, "is tried on a copy")
    copy.machine.migrations.check_indexes(machine.index_stats())


async def try_alone(machine: LeaderMachine, command_seconds: float = inf) -> None:
    """Run the trial for a machine that belongs to no node. Only a node knows the limit on a command's time.
    Raises: MigrationFailed."""
    now = machine.monitor.now
    await try_migrations(machine, lambda: (machine.log_index + 1, machine.time_ms), now, command_seconds)


async def _try_page(
    copy: WorkingCopy, run: Callable[[Interrupter], bytes], now: Callable[[], float], command_seconds: float
) -> None:
    """Raises: CommandRejected, _OverLimit."""
    interrupter = Interrupter(now)
    thread = MethodThread(partial(run, interrupter), "raftkit-command")
    deadline = now() + command_seconds
    thread.block(now, now() + BLOCK_SECONDS)
    try:
        while not thread.done():
            interrupter.is_over = now() > deadline
            await asyncio.sleep(POLL_SECONDS)
    except asyncio.CancelledError:
        interrupter.is_over = True
        raise
    refusal = None if interrupter.is_over else copy.refusal
    if refusal is not None or interrupter.is_over or len(thread.result()) > copy.max_effect_bytes():
        copy.undo()
        raise _OverLimit if refusal is None else refusal
    copy.keep()
