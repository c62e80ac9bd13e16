"""``raftkit call --each``: loads rows through a command of the application.

The input is copied to a temporary file, and a node checks all rows before the first is written. The writes belong to a
session, so a batch that is sent again after a failover takes effect once.
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import IO, Any

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.invocation.output import is_terminal
from raftkit_cli.node.offline import Meter
from raftkit_cli.remote.arguments import parse_arguments, signature
from raftkit_cli.remote.client import FOREVER_S, with_client
from raftkit_cli.remote.csv_rows import CsvOptions
from raftkit_cli.remote.row_formats import FORMATS_HINT, Row, RowReader
from raftkit_cli.remote.schemas import Schema, choices_at, choices_of
from raftkit_core.errors import BadCommand, BadRequest, CommandRejected, RaftError
from raftkit_core.offline.store import Progress
from raftkit_core.sessions.client import WRITE_TIMEOUT
from raftkit_core.types.methods import MethodInfo, NamedCall

BATCH_ROWS = 1024
LOAD_BATCH_BYTES = 256 * 1024
BATCH_SECONDS = 0.2
"""Batches grow only while they are quicker than this, because other writes wait behind them."""
CHECKS_AT_ONCE = 32
"""Rows for a parameter that is not a list are checked concurrently. They are written one at a time, because no row may
follow one that is refused."""


class RowLoader:
    """Passes the rows on standard input as ``parameter`` of ``method``. ``words`` give its other arguments.

    Raises: CliError.
    """

    def __init__(
        self,
        invocation: Invocation,
        method: MethodInfo,
        parameter: str,
        words: Sequence[str],
        definitions: Mapping[str, Schema],
        row_format: str = "jsonl",
        csv: CsvOptions | None = None,
    ) -> None:
        if method.kind != "command":
            raise CliError("USAGE", f"--each needs a command, and {signature(method)} is a query")
        try:
            self._arguments = parse_arguments(method, [*words, f"{parameter}:=null"], definitions)
        except CliError as error:
            error.hint = f"give --each PARAMETER [NAME=VALUE]... < FILE for {signature(method)}"
            raise
        schema = next(each.schema for each in method.parameters if each.name == parameter)
        choices = [each for each in choices_of(schema, definitions) if each.get("type") != "null"]
        self._takes_batches = all(each.get("type") == "array" and "prefixItems" not in each for each in choices)
        row_choices = choices_at(0, choices, definitions) if self._takes_batches else choices
        self._reader = RowReader(row_format, row_choices, definitions, csv)
        self._invocation = invocation
        self._method = method.name
        self._parameter = parameter
        self._count = 0
        self._batch: list[Row] = []
        """The rows that are under way."""

    def load(self, first_line: int) -> int:
        """Load the rows from ``first_line`` on, and return their number."""
        invocation = self._invocation
        if sys.stdin is None or is_terminal(sys.stdin):
            raise CliError("USAGE", "--each reads its rows from standard input", hint="add: < rows.jsonl")
        with tempfile.TemporaryFile() as spool:
            for row in self._reader.rows(sys.stdin.buffer, first_line):
                spool.write(b"%d %b\n" % row)
                self._count += 1
            for warning in self._reader.value_warnings.warnings():
                invocation.out.warn(warning)
            if not self._count:
                invocation.out.warn(f"the input has no rows from {self._reader.unit} {first_line} on")
            with_client(invocation, partial(self._check, spool), limit_s=FOREVER_S)
            try:
                with_client(invocation, partial(self._write, spool), changes="the load", limit_s=FOREVER_S, locks=True)
            except RaftError as error:
                if self._batch:
                    is_unknown = error.outcome in ("unknown", "applied")  # a forgotten result may have been a refusal
                    error.hint = "; ".join(filter(None, (None if is_unknown else error.hint, self._advice(is_unknown))))
                raise
            except BaseException:
                if self._batch:
                    invocation.out.warn(self._advice(is_unknown=True))
                raise
        return self._count

    def _advice(self, is_unknown: bool) -> str:
        first, last = self._batch[0].line, self._batch[-1].line
        unit = self._reader.unit
        loaded = f"the {unit}s before {first} are loaded"
        if is_unknown:
            return f"{loaded}; if the data has {unit} {first} too, go on with --from-line {last + 1}, else with {first}"
        return f"{loaded}; go on with --from-line {first}"

    async def _check(self, spool: IO[bytes], client: Any) -> None:
        async def check(calls: list[dict[str, Any]]) -> None:
            checks = (client.check_command(self._method, arguments) for arguments in calls)
            for outcome in await asyncio.gather(*checks, return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome

        try:
            await self._send_all(spool, check, CHECKS_AT_ONCE, "rows checked")
        except RaftError as error:
            error.message += "; nothing was written"
            if self._count == 1 and self._reader.unit == "line" and self._batch[0].json.startswith(b"["):
                error.hint = "; ".join(filter(None, (error.hint, FORMATS_HINT)))
            raise

    async def _write(self, spool: IO[bytes], client: Any) -> None:
        timeout = max(self._invocation.timeout_s, WRITE_TIMEOUT)
        async with client.open_session() as session:

            async def write(calls: list[dict[str, Any]]) -> None:
                (arguments,) = calls
                await session.write(NamedCall(self._method, arguments), timeout=timeout)

            await self._send_all(spool, write, 1, "rows loaded")

    async def _send_all(
        self, spool: IO[bytes], send: Callable[[list[dict[str, Any]]], Awaitable[None]], most_calls: int, what: str
    ) -> None:
        """``send`` gets the arguments of the calls for a batch of rows. A refused batch has changed nothing. It is
        halved until it fits, or until one row is to blame."""
        meter = Meter(self._invocation.out)
        done = 0
        position = 0
        size = 1
        most = BATCH_ROWS if self._takes_batches else most_calls
        while batch := _read_batch(spool, position, size):
            self._batch = batch
            began = time.monotonic()
            rows = [msgspec.Raw(row.json) for row in batch]
            values: Sequence[object] = [rows] if self._takes_batches else rows
            try:
                await send([self._arguments | {self._parameter: value} for value in values])
            except (BadCommand, BadRequest, CommandRejected) as error:
                if len(batch) == 1:
                    error.message = f"{self._reader.unit} {batch[0].line}: {error.message}"
                    raise
                size = most = len(batch) // 2
                continue
            done += len(batch)
            position = spool.tell()
            if time.monotonic() - began < BATCH_SECONDS:
                size = min(2 * size, most)
            meter(Progress(what, done, self._count))
        self._batch = []


def _read_batch(spool: IO[bytes], position: int, size: int) -> list[Row]:
    spool.seek(position)
    batch: list[Row] = []
    while len(batch) < size and spool.tell() - position < LOAD_BATCH_BYTES and (line := spool.readline()):
        number, _, json = line.rstrip().partition(b" ")
        batch.append(Row(int(number), json))
    return batch
