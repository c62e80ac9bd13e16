"""``raftkit kv``: reads and writes the built-in key-value state machine from the command line."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from raftkit_cli.completion import keys
from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation, SubcommandGroup, consistency_option, pass_invocation
from raftkit_cli.invocation.output import bytes_fields, is_terminal, printable
from raftkit_cli.invocation.words import split_words
from raftkit_cli.remote.client import with_client
from raftkit_core.types.ids import MAX_ENTRY_BYTES
from raftkit_core.types.kv import MAX_TRANSACTION_COMMANDS, KeyList, KvEvent
from raftkit_core.util.text_files import TooLarge, read_stream

if TYPE_CHECKING:
    from raftkit_core.admin.client import ClusterClient, Consistency
    from raftkit_core.types.kv import KeyValue, KvCommand, KvEvent, WriteResult

PAGE = 1000
FOREVER_S = 10 * 365 * 86400.0
"""The timeout of a watch: practically none, because it runs until it is interrupted."""


class _Text(click.types.StringParamType):
    """The parameter type of a key, which must be valid UTF-8."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        text = super().convert(value, param, ctx)
        try:
            text.encode()
        except UnicodeEncodeError:
            self.fail(f"{text!r} is not UTF-8; a key is text, only values are any bytes", param, ctx)
        return text


@click.group(cls=SubcommandGroup, name="kv", no_args_is_help=True)
def kv() -> None:
    """Read and write keys.

    Any node accepts any request. A value is text, or - for standard input (any bytes).
    """


_if_revision = click.option(
    "--if-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Only if the key's revision is N (0: only if it does not exist).",
)


@kv.command("put")
@click.argument("key", type=_Text(), shell_complete=keys)
@click.argument("value")
@_if_revision
@pass_invocation
def put(invocation: Invocation, key: str, value: str, if_revision: int | None) -> None:
    """Set KEY to VALUE (- reads standard input)."""
    content = _read_value(value)
    _written(invocation, "kv.put", key, lambda client: client.kv_put(key, content, if_revision=if_revision))


@kv.command("get")
@click.argument("key", type=_Text(), shell_complete=keys)
@consistency_option
@pass_invocation
def get(invocation: Invocation, key: str, consistency: Consistency) -> None:
    """Print the value of KEY, byte for byte. Exit 3 if there is none."""
    from raftkit_core.errors import NotFound

    async def work(client: ClusterClient) -> KeyValue | None:
        return await client.kv_get(key, consistency=consistency)

    found = with_client(invocation, work)
    if found is None:
        raise NotFound(f"there is no key {key!r}", hint="raftkit kv list shows the keys there are")

    invocation.out.result("kv.get", _fields(found), lambda: invocation.out.raw(found.value))


@kv.command("delete")
@click.argument("key", type=_Text(), shell_complete=keys)
@_if_revision
@pass_invocation
def delete(invocation: Invocation, key: str, if_revision: int | None) -> None:
    """Remove KEY. Exit 3 if there is none."""
    from raftkit_core.errors import NotFound

    async def work(client: ClusterClient) -> WriteResult:
        return await client.kv_delete(key, if_revision=if_revision)

    result = with_client(invocation, work, changes="the delete")
    if not result.changed:
        raise NotFound(f"there is no key {key!r}", hint="raftkit kv list shows the keys there are")
    _show_written(invocation, "kv.delete", key, result)


@kv.command("cas")
@click.argument("key", type=_Text(), shell_complete=keys)
@click.argument("values", nargs=-1, required=True, metavar="[EXPECTED] VALUE")
@click.option("--absent", is_flag=True, help="Expect that the key does not exist; give no EXPECTED.")
@pass_invocation
def cas(invocation: Invocation, key: str, values: tuple[str, ...], absent: bool) -> None:
    """Set KEY to VALUE if it holds EXPECTED now. Exit 3 if it does not.

    \b
    raftkit kv cas KEY EXPECTED VALUE
    raftkit kv cas KEY VALUE --absent
    """
    wanted = _expected(values, absent)
    content = _read_value(values[-1])
    _written(invocation, "kv.cas", key, lambda client: client.kv_cas(key, wanted, content))


@kv.command("transaction")
@click.argument("lines", nargs=-1, required=True, metavar="COMMAND...")
@pass_invocation
def transaction(invocation: Invocation, lines: tuple[str, ...]) -> None:
    """Change several keys, all or none. Exit 3 if a condition does not hold.

    \b
    raftkit kv transaction 'cas stock 1 0' 'put order/17 ann --if-revision 0'

    Each COMMAND is put, delete or cas with its usual arguments, quoted as in a shell: at most 128, each for another
    key. A single - reads them from standard input, one a line. Deleting an absent key is no error.
    """
    if lines == ("-",):
        lines = tuple(line for line in _read_value("-").decode("utf-8", "surrogateescape").split("\n") if line.strip())
    if len(lines) > MAX_TRANSACTION_COMMANDS:
        raise CliError(
            "BAD_COMMAND", f"the transaction has {len(lines)} commands, 1 to {MAX_TRANSACTION_COMMANDS} are allowed"
        )
    commands = []
    for number, line in enumerate(lines, start=1):
        try:
            commands.append(_command_of(line))
        except (click.UsageError, ValueError) as error:
            why = error.format_message() if isinstance(error, click.UsageError) else error
            raise click.UsageError(f"command {number}, {line[:40]!r}: {why}") from error
    results = with_client(invocation, lambda client: client.kv_transaction(commands), changes="the transaction")
    revision = results[0].revision
    fields = [_result_fields(command.key, result) for command, result in zip(commands, results, strict=True)]
    data = {"revision": revision, "results": fields}
    invocation.out.result("kv.transaction", data, lambda: invocation.out.line(f"ok  revision {revision}"))


def _command_of(line: str) -> KvCommand:
    """Parse a command of a transaction with the parameters of its subcommand. Raises: UsageError, ValueError."""
    from raftkit_core.types.kv import CompareAndSet, Delete, Put

    name, *words = split_words(line) or [""]
    subcommand = {"put": put, "delete": delete, "cas": cas}.get(name)
    if subcommand is None:
        raise click.UsageError("it must begin with put, delete or cas")
    parser = click.Command(
        name, params=[each for each in subcommand.params if each.expose_value], add_help_option=False
    )
    given = parser.make_context(name, words).params
    if subcommand is put:
        return Put(given["key"], _bytes_of(given["value"]), given["if_revision"])
    if subcommand is delete:
        return Delete(given["key"], given["if_revision"])
    return CompareAndSet(given["key"], _expected(given["values"], given["absent"]), _bytes_of(given["values"][-1]))


@kv.command("list")
@click.argument("prefix", type=_Text(), shell_complete=keys, default="")
@click.option("--limit", type=click.IntRange(min=1), default=None, metavar="N", help="At most N keys. [default: all]")
@click.option("--after", metavar="KEY", help="Only keys after KEY.")
@click.option("--keys-only", is_flag=True, help="Keys without values.")
@consistency_option
@pass_invocation
def list_keys(
    invocation: Invocation,
    prefix: str,
    limit: int | None,
    after: str | None,
    keys_only: bool,
    consistency: Consistency,
) -> None:
    """Keys that begin with PREFIX, in order. With --json also the revision of the list, for kv watch --from."""
    revisions: list[int] = []

    async def work(client: ClusterClient) -> list[KeyValue]:
        found: list[KeyValue] = []
        start = after
        while limit is None or len(found) < limit:
            wanted = PAGE if limit is None else min(PAGE, limit - len(found))
            page = await client.kv_list(prefix, limit=wanted, after=start, consistency=consistency)
            found += page
            if isinstance(page, KeyList):
                revisions.append(page.revision)
            if len(page) < wanted:
                break
            start = page[-1].key
        return found

    found = with_client(invocation, work, limit_s=max(60.0, invocation.timeout_s))
    items = [{"key": item.key, "revision": item.revision} if keys_only else _fields(item) for item in found]

    def human() -> None:
        if keys_only:
            for item in found:
                invocation.out.line(printable(item.key) if is_terminal(sys.stdout) else item.key)
        else:
            rows = [(printable(item.key), str(item.revision), _one_line(item.value)) for item in found]
            invocation.out.table(("KEY", "REVISION", "VALUE"), rows, spare=("REVISION",))

    revision = {"revision": min(revisions)} if revisions else {}
    invocation.out.result("kv.list", {"prefix": prefix, "count": len(items), "items": items, **revision}, human)


@kv.command("watch")
@click.argument("prefix", type=_Text(), shell_complete=keys, default="")
@click.option(
    "--from",
    "from_revision",
    type=click.IntRange(min=1),
    metavar="REVISION",
    help="Begin with this revision. [default: the next change]",
)
@click.option("--limit", type=click.IntRange(min=1), default=None, metavar="N", help="End after N changes.")
@click.option("--list", "lists", is_flag=True, help="First show the present keys, each as a put.")
@pass_invocation
def watch(invocation: Invocation, prefix: str, from_revision: int | None, limit: int | None, lists: bool) -> None:
    """Show changes of the keys that begin with PREFIX, as they happen, in order and without gaps.

    If a node fails, the watch continues on another node. With --json each change is a document on a line of its own.
    Exit 8 if no node still has the changes since REVISION; then begin again with --list.
    """
    if lists and from_revision is not None:
        raise click.UsageError("give --list or --from, not both")

    async def work(client: ClusterClient) -> None:
        from contextlib import aclosing

        left = limit
        keys, events = (
            await client.list_and_watch(prefix)
            if lists
            else (KeyList(), client.watch(prefix, from_revision=from_revision))
        )
        async with aclosing(events):
            for item in keys:
                _show_event(invocation, KvEvent(key=item.key, value=item.value, revision=item.revision))
            async for event in events:
                _show_event(invocation, event)
                if left is not None:
                    left -= 1
                    if left == 0:
                        return

    invocation.is_endless = True
    with_client(invocation, work, limit_s=FOREVER_S)


def _show_event(invocation: Invocation, event: KvEvent) -> None:
    kind = "delete" if event.value is None else "put"
    value = {} if event.value is None else bytes_fields(event.value)
    data = {
        "type": kind,
        "key": event.key,
        **value,
        "revision": event.revision,
        "previous_revision": event.previous_revision,
        **({"more": True} if event.more else {}),
    }

    def human() -> None:
        shown = "" if event.value is None else f"  {_one_line(event.value)}"
        invocation.out.line(f"{event.revision:>8}  {kind:6}  {printable(event.key)}{shown}")

    invocation.out.streamed("kv.watch", data, human)


def _expected(values: tuple[str, ...], absent: bool) -> bytes | None:
    """The value that a compare-and-set expects. Raises: UsageError."""
    if len(values) != (1 if absent else 2):
        raise click.UsageError("give EXPECTED and VALUE, or --absent and VALUE")
    return None if absent else _bytes_of(values[0])


def _read_value(argument: str) -> bytes:
    """The argument, or standard input for ``-``. Raises: CliError, UsageError."""
    if argument != "-":
        return _bytes_of(argument)
    if sys.stdin is None:
        raise click.UsageError("- stands for standard input, which is closed")
    try:
        return read_stream(sys.stdin.buffer, MAX_ENTRY_BYTES)
    except TooLarge as error:
        raise CliError("REQUEST_TOO_LARGE", f"standard input cannot be used: {error}") from error


def _bytes_of(argument: str) -> bytes:
    return argument.encode("utf-8", "surrogateescape")


def _written(invocation: Invocation, subcommand: str, key: str, write: Any) -> None:
    async def work(client: ClusterClient) -> WriteResult:
        result: WriteResult = await write(client)
        return result

    _show_written(invocation, subcommand, key, with_client(invocation, work, changes="the write"))


def _show_written(invocation: Invocation, subcommand: str, key: str, result: WriteResult) -> None:
    data = _result_fields(key, result)
    invocation.out.result(subcommand, data, lambda: invocation.out.line(f"ok  revision {result.revision}"))


def _result_fields(key: str, result: WriteResult) -> dict[str, Any]:
    return {
        "key": key,
        "revision": result.revision,
        "previous_revision": result.previous_revision,
        "changed": result.changed,
    }


def _fields(item: KeyValue) -> dict[str, Any]:
    return {"key": item.key, **bytes_fields(item.value), "revision": item.revision}


def _one_line(value: bytes, width: int = 60) -> str:
    """A value for a table: printable, on one line, shortened if necessary."""
    text = printable(value.decode("utf-8", "backslashreplace"))
    return text if len(text) <= width else f"{text[: width - 1]}…"
