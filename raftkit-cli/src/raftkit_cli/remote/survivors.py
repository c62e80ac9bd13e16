"""Finds the survivors of a lost majority for ``raftkit recover --choose``: asks the running ones, and reads the reports
of the stopped ones."""

import asyncio
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_core.admin.client import ClusterClient
from raftkit_core.admin.status import NodeStatus
from raftkit_core.errors import RaftError
from raftkit_core.types.log_id import LogId, parse_log_id
from raftkit_core.types.vote import LeaderId
from raftkit_core.util.text_files import FILE_BYTES_MAX, decode_text, read_stream, read_text

REPORT = "raftkit recover SOURCE --json"


class Survivor(NamedTuple):
    """A node that has a log. ``voters`` are the voters that it knows; a report omits those that it describes."""

    node_id: str
    cluster_id: str | None
    retired: str
    last_log_id: LogId | None
    committed_index: int
    found_wrong: tuple[str, ...]
    voters: list[str]
    is_running: bool


class _Position(msgspec.Struct):
    term: int
    node: str
    index: int


class _Store(msgspec.Struct):
    node: str
    cluster_id: str | None
    last: _Position | None
    committed: _Position | None
    retired: str | None
    found_wrong: tuple[str, ...] = ()


class _Plan(msgspec.Struct):
    applied: bool
    survivor: str
    stores: list[_Store]
    voters_not_looked_at: list[str]


class _Failure(msgspec.Struct):
    message: str


class _Report(msgspec.Struct):
    """The output of ``raftkit recover SOURCE --json``."""

    schema: Literal["raftkit.recover/1"]
    data: _Plan | None = None
    error: _Failure | None = None


def read_reports(name: str) -> tuple[list[Survivor], list[str]]:
    """Read the file ``name``, or standard input for ``-``, with one report in each line. Returns the survivors, and the
    errors of the stores that could not be read. Raises: CliError."""
    shown = "standard input" if name == "-" else name
    try:
        text = decode_text(read_stream(sys.stdin.buffer, FILE_BYTES_MAX)) if name == "-" else read_text(Path(name))
        reports = msgspec.json.Decoder(_Report).decode_lines(text)
        if not reports:
            raise ValueError("it is empty")
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise CliError(
            "USAGE", f"{shown} is not a report: {error}", hint=f"write one on each stopped node: {REPORT} > FILE"
        ) from None
    plans = [report.data for report in reports if report.data is not None]
    if done := [plan.survivor for plan in plans if plan.applied]:
        raise CliError("USAGE", f"{shown} says that {done[0]} was recovered already", hint=f"start {done[0]}")
    survivors = [
        Survivor(
            store.node,
            store.cluster_id,
            store.retired or "",
            LogId(LeaderId(store.last.term, store.last.node), store.last.index),
            -1 if store.committed is None else store.committed.index,
            store.found_wrong,
            plan.voters_not_looked_at,
            is_running=False,
        )
        for plan in plans
        for store in plan.stores
        if store.last is not None
    ]
    return survivors, [f"{shown}: {report.error.message}" for report in reports if report.error is not None]


async def ask_nodes(
    client: ClusterClient, addresses: Iterable[str], seconds: float
) -> tuple[list[NodeStatus], list[str]]:
    """Ask ``addresses``, and then the members that they list. Returns the statuses, and the errors of the addresses
    that gave none. Unlike ``collect_status``, it does not depend on the first node, which may have lost its data."""
    statuses: dict[tuple[str, str], NodeStatus] = {}
    errors: list[str] = []

    async def ask(address: str) -> None:
        try:
            async with asyncio.timeout(seconds):
                status = await client.status_of(address)
        except RaftError as error:
            errors.append(error.message if address in error.message else f"{address}: {error.message}")
        except TimeoutError:
            errors.append(f"{address}: no answer within {seconds:g} s")
        else:
            statuses[status.id, status.store_id] = status

    given = set(addresses)
    await asyncio.gather(*map(ask, given))
    listed = {member.node.client_address for status in statuses.values() for member in status.members}
    await asyncio.gather(*map(ask, listed - given))
    return list(statuses.values()), sorted(errors)


def running_survivors(statuses: list[NodeStatus], stopped: list[Survivor]) -> list[Survivor]:
    """The running nodes that have a log. Raises: CliError for one whose release does not report its last log id."""
    survivors = []
    for status in statuses:
        if status.last_log_id is not None:
            committed = -1 if status.committed is None else status.committed
            voters = [member.id for member in status.members if member.voter]
            last = parse_log_id(status.last_log_id)
            survivors.append(Survivor(status.id, status.cluster_id, "", last, committed, (), voters, is_running=True))
        elif status.last_log_index is not None and all(each.node_id != status.id for each in stopped):
            raise CliError(
                "USAGE",
                f"{status.id} runs raftkit {status.version}, which does not say where its log ends",
                hint=f"stop it, and name its report: {REPORT} > FILE",
            )
    return survivors
