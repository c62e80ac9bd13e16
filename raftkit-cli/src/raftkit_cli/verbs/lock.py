"""``raftkit lock`` and ``raftkit elect``: a command that runs on one machine at a time."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click
import msgspec

from raftkit_cli.client import with_client
from raftkit_cli.failures import CliError
from raftkit_cli.holders import show_places
from raftkit_cli.locked_command import LockedCommand
from raftkit_cli.options import Duration, Invocation, Verb, pass_invocation
from raftkit_core.errors import LockLost

if TYPE_CHECKING:
    from raftkit_core.network.client import ClusterClient
    from raftkit_core.network.locks import Lock
    from raftkit_core.network.places import Held

FOREVER_S = 10 * 365 * 86400.0
TERM_S = 3.0
"""The command is asked to end so long before the lock can be lost."""
LOOK_S = 0.05
STDERR = 2
TOKEN_VARIABLE = "RAFTKIT_FENCING_TOKEN"
NAMES_LISTED = 1000


class _Wait(Duration):
    """A duration, or 0."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        return 0.0 if value == "0" else super().convert(value, param, ctx)


@click.command(cls=Verb, name="lock")
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--wait", type=_Wait(), help="Longest time to wait; 0 tries once. Default: until it is free.")
@pass_invocation
def lock(invocation: Invocation, name: str, command: tuple[str, ...], wait: float | None) -> int:
    """Run a command while holding a lock.

    \b
    raftkit lock backup --wait 0 -- ./backup.sh
    raftkit lock list    who holds what, and who waits

    Exits with the status of COMMAND. In its environment, RAFTKIT_FENCING_TOKEN is a number that grows with every
    holder. If the cluster cannot be reached, COMMAND and its children get SIGTERM 3 seconds before the lock can be
    lost, and SIGKILL when it can. They also end if raftkit is killed or paused. COMMAND cannot open /dev/tty.
    """
    if not command:
        if name != "list" or wait is not None:
            raise click.UsageError("COMMAND is missing: raftkit lock NAME -- COMMAND, or raftkit lock list")
        places = with_client(invocation, lambda client: client.list_places(limit=NAMES_LISTED))
        out = invocation.out
        out.result("lock.list", msgspec.to_builtins(places), lambda: show_places(out, places, is_short=False))
        return 0
    return _run_under(invocation, "lock", name, command, lambda client: client.lock(name, wait=wait))


@click.command(cls=Verb, name="elect")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--value", default="", help="What others see of the elected one, such as its address.")
@pass_invocation
def elect(invocation: Invocation, name: str, command: tuple[str, ...], value: str) -> int:
    """Run a command on one of several machines.

    \b
    raftkit elect scheduler -- ./scheduler

    Start it on every machine: one runs COMMAND, the others wait to take over. Otherwise as raftkit lock.
    """
    return _run_under(invocation, "elect", name, command, lambda client: client.elect(name, os.fsencode(value)))


def _run_under(
    invocation: Invocation, verb: str, name: str, command: tuple[str, ...], make: Callable[[ClusterClient], Lock]
) -> int:
    output = STDERR if invocation.out.as_json else None  # standard output has one document

    async def work(client: ClusterClient) -> tuple[int, int]:
        async with make(client) as held:
            environment = {**os.environ, TOKEN_VARIABLE: str(held.token)}
            try:
                running = LockedCommand(command, environment, output, _end_of(held))
            except (OSError, ValueError) as error:
                raise CliError("USAGE", f"{command[0]} cannot be started: {error}") from error
            try:
                return held.token, await _supervise(running, held, name)
            finally:
                running.close(_end_of(held))  # blocks, so that no cancellation gives the lock back before

    invocation.is_endless = True
    token, status = with_client(invocation, work, limit_s=FOREVER_S, locks=True)
    status = 128 - status if status < 0 else status
    invocation.out.result(verb, {"name": name, "token": token, "exit_status": status}, lambda: None)
    return status


async def _supervise(running: LockedCommand, held: Held, name: str) -> int:
    """Wait for the command and return its exit status. Raises: LockLost if it must be ended."""
    while (status := running.status) is None:
        if held.seconds_left <= TERM_S:
            raise LockLost(f"{name} could not be renewed, so the command was ended", hint="look at: raftkit status")
        running.allow(_end_of(held))
        await asyncio.sleep(LOOK_S)
    return status


def _end_of(held: Held) -> float:
    """The monotonic time at which the lock can be lost."""
    return time.monotonic() + held.seconds_left
