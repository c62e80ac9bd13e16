"""Copies keys between a cluster and a file: the work of ``raftkit kv export`` and ``raftkit kv import``."""

import asyncio
import json
import os
import struct
import sys
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.invocation.output import Output, is_terminal
from raftkit_cli.invocation.spooling import temporary_folder
from raftkit_cli.node.offline import Meter, check_free
from raftkit_cli.remote.key_files import BadItem, Item, line_of
from raftkit_cli.remote.key_ranges import (
    Selection,
    counted_at_once,
    pages,
    partly_done,
    read_range,
    record_calls,
    warn_if_mixed,
)
from raftkit_cli.remote.lease_ttls import LeaseTtls
from raftkit_core.admin.client import ClusterClient, Consistency
from raftkit_core.errors import (
    AccessDenied,
    BadCommand,
    ConfigError,
    LeaseNotFound,
    LevelTooLow,
    PreconditionFailed,
    RequestTooLarge,
)
from raftkit_core.offline.store import Progress
from raftkit_core.types.keys import KeyRecord, Range
from raftkit_core.types.kv import MAX_TRANSACTION_COMMANDS, KeyValue, Put
from raftkit_core.util.durable_files import sync_file
from raftkit_core.util.new_files import rename_without_overwriting, sync_backup_folder

WRITERS = 256
"""The number of concurrent requests of an import. Each key that expires needs one of its own."""
ROUND_KEYS = 16 * MAX_TRANSACTION_COMMANDS
ROUND_BYTES = 4 * 1024 * 1024
"""An import writes so many keys or bytes concurrently, and waits for all of them before it goes on."""
TRANSACTION_BYTES = 256 * 1024
UNUSED_REVISION = 1
"""No key has this revision, because it is the log index of an entry of Raft itself."""
LEASE_ATTEMPTS = 20
"""How often an export tries to read both a key and its lease."""
LEASE_READERS = 16
"""The number of concurrent requests of an export for single leases."""
IN_MEMORY_BYTES = 8 * 1024 * 1024
"""A longer export to standard output needs a temporary file."""

_LENGTH = struct.Struct(">I")


@contextmanager
def new_file(path: Path) -> Iterator[IO[bytes]]:
    """Yield a file that gets the name ``path`` only if the block succeeds. Raises: CliError, OSError."""
    check_free(path)
    try:
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            sync_file(descriptor)
        check_free(path)  # it may have appeared meanwhile
        rename_without_overwriting(Path(name), path)
        sync_backup_folder(path.parent)
    finally:
        Path(name).unlink(missing_ok=True)


@contextmanager
def standard_output() -> Iterator[IO[bytes]]:
    """Yield a file that goes to standard output if the block succeeds. So a slow reader does not delay the export,
    until the node has forgotten its revision. Raises: CliError, OSError."""
    with tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES, dir=(folder := temporary_folder())) as file:
        try:
            yield file
        except OSError as error:
            message = f"cannot write the keys to {folder}: {error.strerror or error}"
            hint = "set TMPDIR to a folder with room for them, or give --output FILE"
            raise CliError("STORAGE", message, hint=hint) from error
        file.seek(0)
        sys.stdout.buffer.writelines(map(_for_terminal, file) if is_terminal(sys.stdout) else file)
        sys.stdout.buffer.flush()


def _for_terminal(line: bytes) -> bytes:
    """The same JSON, in which no character can control the terminal or turn the text around."""
    return "".join(
        each if each.isprintable() or each == "\n" else json.dumps(each)[1:-1] for each in line.decode()
    ).encode()


async def export_keys(
    client: ClusterClient, prefix: str, consistency: Consistency, file: IO[bytes], out: Output
) -> int:
    """Write the keys with ``prefix`` to ``file``, and return their number."""
    keys = Selection(prefix)
    meter = Meter(out)
    done = 0
    total = await counted_at_once(client, keys, consistency)
    revisions: set[int | None] = set()
    known = LeaseTtls(client, consistency)
    async for page in pages(client, keys, consistency, records=total is not None):
        lines = await _lines_of(client, page.items, consistency, known)
        file.writelines(lines)
        done += len(lines)
        revisions.add(page.revision)
        meter(Progress("keys exported", done, total or 0))
    file.flush()
    warn_if_mixed(out, revisions)
    return done


async def _lines_of(
    client: ClusterClient, items: Sequence[KeyValue | KeyRecord], consistency: Consistency, known: LeaseTtls
) -> list[bytes]:
    """Encode ``items`` with their times to live. If the lease of one has ended since it was read, the key is read
    again: it has expired, or a later put has given it another lease. Raises: CliError."""
    lines = dict.fromkeys((item.key for item in items), b"")
    for attempt in range(LEASE_ATTEMPTS):
        leases = [item.lease if isinstance(item, KeyRecord) else 0 for item in items]
        ttls = {0: 0} | await known.of([item for item in items if isinstance(item, KeyRecord)], is_present=attempt > 0)
        unlisted = {lease: item.key for item, lease in zip(items, leases, strict=True) if lease not in ttls}
        ttls |= await _hidden_ttls_of(client, unlisted, consistency)
        again: list[KeyRecord] = []
        for item, lease in zip(items, leases, strict=True):
            if lease in ttls:
                lines[item.key] = line_of(item.key, item.value, ttls[lease])
            else:
                again += (await read_range(client, Range(item.key), consistency)).records
        if not (items := again):
            return [line for line in lines.values() if line]
    raise CliError(
        "LEASE_NOT_FOUND",
        f"the key {items[0].key[:60]!r} gets new leases faster than their times to live can be read",
        hint="run the same command again, or pause the program that writes the key",
    )


async def _hidden_ttls_of(client: ClusterClient, keys: dict[int, str], consistency: Consistency) -> dict[int, int]:
    """Return the times to live of leases that a restricted token cannot list, because another has created them.
    ``keys`` has one key of each unlisted lease. Leases that have ended, or have lost that key, are left out."""

    async def is_attached(lease: int) -> bool:
        found = await read_range(client, Range(keys[lease], keys_only=True), consistency)
        return any(record.lease == lease for record in found.records)

    async def ask(lease: int) -> None:
        with suppress(AccessDenied, LeaseNotFound):
            status = await record_calls(client)._present_lease(keys[lease], lease, None)
            ttls[status.id] = status.ttl_ms

    ttls: dict[int, int] = {}
    leases = deque(keys)
    while leases and not await is_attached(leases[0]):  # an unlisted lease that a key still has is hidden
        leases.popleft()
    hidden = list(leases)
    for start in range(0, len(hidden), LEASE_READERS):
        for failure in await asyncio.gather(*map(ask, hidden[start : start + LEASE_READERS]), return_exceptions=True):
            if failure is not None:
                raise failure
    return ttls


class Spool:
    """The checked keys of an import, in a temporary ``file``. Standard input cannot be read a second time, and a file
    could change in between."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.count = 0
        self.skipped = 0
        self.largest: dict[bool, Item] = {}
        """The largest key that expires (True), and the largest that does not (False)."""

    def fill(self, items: Iterable[Item], out: Output, *, lease_ttl_ms: int | None, skip_leased: bool) -> None:
        """Read all ``items``. ``lease_ttl_ms`` is for those whose time to live is unknown. Raises: BadItem."""
        meter = Meter(out)
        sizes = {True: 0, False: 0}
        for item in items:
            if skip_leased and item.ttl_ms != 0:
                self.skipped += 1
                continue
            if item.ttl_ms is None:
                if lease_ttl_ms is None:
                    raise UnknownTtl(f"{item.position}: the key {item.key[:60]!r} has a lease of unknown length")
                item = item._replace(ttl_ms=lease_ttl_ms)
            if (size := len(item.key.encode()) + len(item.value)) > sizes[expires := item.ttl_ms != 0]:
                sizes[expires], self.largest[expires] = size, item
            encoded = msgspec.msgpack.encode(item)
            self._file.write(_LENGTH.pack(len(encoded)) + encoded)
            self.count += 1
            if self.count % 1000 == 0:
                meter(Progress("keys checked", self.count, 0))

    def rounds(self) -> Iterator[tuple[int, list[Item]]]:
        """Yield groups of different keys, each with the number of items that it stands for. Of two items for one key,
        the later one counts."""
        decode = msgspec.msgpack.Decoder(Item).decode
        self._file.seek(0)
        items: dict[str, Item] = {}
        count = size = 0
        for number in range(1, self.count + 1):
            (length,) = _LENGTH.unpack(self._file.read(_LENGTH.size))
            item = decode(self._file.read(length))
            items[item.key] = item
            count = count + 1
            size = size + length
            if count == ROUND_KEYS or size >= ROUND_BYTES or number == self.count:
                yield count, list(items.values())
                items = {}
                count = 0
                size = 0


class UnknownTtl(BadItem):
    """A key has a lease, but neither the file nor the user says how long it lasts."""


class Importer:
    """Writes the keys of a spool, in transactions where the cluster has them."""

    def __init__(self, client: ClusterClient, invocation: Invocation) -> None:
        self._client = client
        self._invocation = invocation
        self._has_transactions = True
        self._written = 0

    async def run(self, spool: Spool) -> None:
        await self._check(spool)
        meter = Meter(self._invocation.out)
        done = 0
        with partly_done(self._invocation, lambda: self._written, "imported"):
            for count, items in spool.rounds():
                batches = _batches(items)
                writers = [self._write_all(batches) for _ in range(WRITERS)]
                for failure in await asyncio.gather(*writers, return_exceptions=True):
                    if failure is not None:
                        raise failure
                done += count
                meter(Progress("keys imported", done, spool.count))

    async def _check(self, spool: Spool) -> None:
        """Let the cluster check the largest keys, with a condition that cannot hold. Only the nodes know their limit on
        the size of a command, and whether keys can expire. Raises: CliError, LevelTooLow."""
        for item in spool.largest.values():
            try:
                with suppress(PreconditionFailed):
                    await self._put(item, UNUSED_REVISION)
            except (BadCommand, RequestTooLarge) as error:
                raise CliError(
                    "REQUEST_TOO_LARGE",
                    f"{item.position}: the cluster refuses the key {item.key[:60]!r}: {error.message}",
                    hint="nothing was written; shorten its value, or raise max_entry_bytes on every node",
                ) from error
            except LevelTooLow as error:
                error.message = f"{item.position}: the key {item.key[:60]!r} expires, but {error.message}"
                error.hint = f"{error.hint}; or leave such keys out: --skip-leased"
                raise

    async def _write_all(self, batches: Iterator[Sequence[Item]]) -> None:
        """Write batches until none is left. Several writers share ``batches``."""
        for batch in batches:
            await self._write(batch)

    async def _write(self, batch: Sequence[Item]) -> None:
        if len(batch) > 1 and self._has_transactions:
            try:
                await self._client.kv_transaction([Put(item.key, item.value) for item in batch])
            except LevelTooLow, ConfigError:
                self._has_transactions = False
            except BadCommand, RequestTooLarge:  # the nodes' max_entry_bytes is smaller than usual
                await self._write(batch[: len(batch) // 2])
                await self._write(batch[len(batch) // 2 :])
                return
            else:
                self._written += len(batch)
                return
        for item in batch:
            await self._put(item)
            self._written += 1

    async def _put(self, item: Item, if_revision: int | None = None) -> None:
        if item.ttl_ms:
            ttl = item.ttl_ms / 1000
            await record_calls(self._client).kv_put(item.key, item.value, if_revision=if_revision, ttl=ttl)
        else:
            await self._client.kv_put(item.key, item.value, if_revision=if_revision)


def _batches(items: Iterable[Item]) -> Iterator[Sequence[Item]]:
    """Group ``items`` for transactions. A key that expires cannot be part of one."""
    batch: list[Item] = []
    size = 0
    for item in items:
        if item.ttl_ms:
            yield [item]
            continue
        item_size = len(item.key) + len(item.value)
        if batch and (len(batch) == MAX_TRANSACTION_COMMANDS or size + item_size > TRANSACTION_BYTES):
            yield batch
            batch = []
            size = 0
        batch.append(item)
        size += item_size
    if batch:
        yield batch
