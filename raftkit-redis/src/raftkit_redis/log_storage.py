"""``RaftLogStorage`` on one Redis server. The contract is in ``raftkit_core.storage.interface``."""

from typing import Any

from raftkit_core.errors import StorageCorrupt, StorageError, StoreLostWrites, rejoin_hint
from raftkit_core.storage.guard import StoreGuard
from raftkit_core.storage.interface import LogBatch, LogState, RaftLogStorage, StorageInfo
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import LogId, next_index
from raftkit_core.util.loop_lock import LoopLock
from raftkit_redis import codec, scripts
from raftkit_redis.high_water_mark import HighWaterMark, Record, witness_path
from raftkit_redis.hints import as_damage
from raftkit_redis.link import Argument
from raftkit_redis.options import RedisOptions
from raftkit_redis.reader import FencedReader
from raftkit_redis.scripts import Script
from raftkit_redis.session import FencedSession
from raftkit_redis.uncancelled import uncancelled

MAX_READ_BYTES = 8 * 1024 * 1024
"""Limit for one read, even if the caller allows more, because a script blocks the server."""


class RedisLogStorage(RaftLogStorage):
    """The log, vote and identity of one node in Redis.

    Changes run one at a time, in their own tasks, so that a cancelled caller cannot interrupt them. Reads use a second
    connection, so that they do not wait for writes.

    After Redis has lost confirmed writes, all changes fail until :meth:`info` finds every one of those again.
    """

    def __init__(self, options: RedisOptions) -> None:
        self._options = options
        self._connection: FencedSession | None = None
        self._high_water_mark: HighWaterMark | None = None
        self._guard = StoreGuard(options.location, subject="log")
        self._closed = False
        self._store_id = ""
        self._vote = b""
        self._purged = b""
        self._last = b""
        self._interrupted: LogBatch | StoreIdentity | None = None
        """The change that has failed. Redis may have made it, so no other one may get its sequence number."""
        self._completed: dict[type, LogBatch | StoreIdentity] = {}
        """Such a change of each kind, once it is made. Its caller does not know that, and repeats it."""
        self._lock = LoopLock()
        self._reader: FencedReader | None = None

    def __repr__(self) -> str:
        return f"RedisLogStorage({self._options.location!r})"

    # --- Opening and closing ----------------------------------------------------------------------------------------

    async def open(self, context: AdapterContext) -> StoreIdentity | None:
        if self._connection is not None:
            raise StorageError(f"{self!r} was opened before", verb="open", hint="create a new one for each opening")
        if context.data_dir is not None:
            self._high_water_mark = HighWaterMark(
                witness_path(context.data_dir, self._options.group), sync=self._options.witness == "sync"
            )
        self._connection = FencedSession(self._options, context, self._high_water_mark)
        self._reader = FencedReader(self._options, f"raftkit:{context.node_id}:read")
        try:
            # Opening continues if the caller is cancelled, so that `close` can release the store and Redis does not
            # keep it marked as in use. The timeouts in the options limit how long it takes.
            return await uncancelled(self._open(self._connection, context))
        except BaseException:
            await self.close()
            raise

    async def _open(self, connection: FencedSession, context: AdapterContext) -> StoreIdentity | None:
        async with self._lock():
            identity = await self._open_locked(connection)
            if not context.read_only:
                await self._save_high_water_mark(sync=True)
            return identity

    async def _open_locked(self, connection: FencedSession) -> StoreIdentity | None:
        identity = await connection.open()
        self._store_id = identity.store_id if identity is not None else ""
        state = await self.read_state()
        self._vote = codec.encode_vote(state.vote) if state.vote is not None else b""
        self._purged = codec.encode_log_id("purged", state.last_purged) if state.last_purged is not None else b""
        self._last = _last_blob(state.last_log_id, state.last_purged)
        return identity

    async def close(self) -> None:
        if self._connection is not None:
            self._connection.given_up = True
        await uncancelled(self._close())

    async def _close(self) -> None:
        async with self._lock():
            if self._connection is None:
                return
            self._closed = True
            await self._connection.close()
            if self._high_water_mark is not None:
                await self._high_water_mark.close()
        if self._reader is not None:
            await self._reader.close()

    async def erase_remote_data(self, context: AdapterContext, *, dry_run: bool) -> str | None:
        return await FencedSession(self._options, context, None).erase(dry_run=dry_run)

    # --- Changes ----------------------------------------------------------------------------------------------------

    async def save_identity(self, identity: StoreIdentity) -> None:
        await uncancelled(self._change(identity))

    async def write(self, batch: LogBatch) -> None:
        await uncancelled(self._change(batch))

    async def _change(self, change: LogBatch | StoreIdentity) -> None:
        async with self._lock():
            self._alive()
            if self._completed.pop(type(change), None) is not change:
                await self._make(change)

    async def _make(self, change: LogBatch | StoreIdentity) -> None:
        self._interrupted = change
        if isinstance(change, StoreIdentity):
            await self._save_identity(change)
        elif not change.is_empty:
            await self._write(change)
        self._interrupted = None

    async def _save_identity(self, identity: StoreIdentity) -> None:
        await self._commit(scripts.IDENTITY, [codec.encode_identity(identity)], subject="identity")
        self._store_id = identity.store_id
        await self._save_high_water_mark(sync=True)

    async def _write(self, batch: LogBatch) -> None:
        subject = "log" if batch.entries or batch.vote is None else "vote"
        arguments = self._encode(batch)
        response = await self._commit(scripts.WRITE, arguments, subject=subject)
        self._remember(batch, arguments, bytes(response[2]))
        # After a vote, always fsync the local file that records Redis's last confirmed change. An undetected lost vote
        # could let the node vote twice in one term, and votes are rare, so this costs little.
        await self._save_high_water_mark(sync=batch.vote is not None)

    async def _accept_return(self) -> None:
        """Allow changes again, if Redis has all that it has confirmed. Raises: StorageError or a subclass."""
        async with self._lock():
            if not isinstance(self._guard.failure, StoreLostWrites):
                return
            await self._opened().reconnect()
            self._guard.failure = None
            if (change := self._interrupted) is not None:
                await self._make(change)
                self._completed[type(change)] = change

    def _encode(self, batch: LogBatch) -> list[Argument]:
        first = batch.entries[0].log_id.index if batch.entries else 0
        for offset, entry in enumerate(batch.entries):
            if entry.log_id.index != first + offset:
                raise self._fail(
                    StorageError(f"refused entries with a hole: {entry.log_id} after index {first + offset - 1}")
                )
        purge, committed = batch.purge_upto, batch.committed
        return [
            codec.encode_vote(batch.vote) if batch.vote is not None else b"",
            batch.vote.term if batch.vote is not None else 0,
            batch.truncate_since if batch.truncate_since is not None else b"",
            purge.index if purge is not None else b"",
            codec.encode_log_id("purged", purge) if purge is not None else b"",
            codec.encode_log_id("committed", committed) if committed is not None else b"",
            committed.index if committed is not None else b"",
            first,
            *map(codec.encode_entry, batch.entries),
        ]

    def _remember(self, batch: LogBatch, arguments: list[Argument], last_entry: bytes) -> None:
        """Update the cached vote, last log id and last purged log id after ``batch``. They are then saved in a local
        file, which is used to detect that Redis has lost writes."""
        if batch.vote is not None:
            self._vote = bytes(arguments[0])  # type: ignore[arg-type]
        last = codec.decode_log_id("last", self._last)
        purged = codec.decode_log_id("purged", self._purged)
        if batch.entries:
            last = batch.entries[-1].log_id
        elif batch.truncate_since is not None:
            last = codec.peek_log_id(last_entry)
        if batch.purge_upto is not None and next_index(purged) <= batch.purge_upto.index:
            purged = batch.purge_upto
            self._purged = codec.encode_log_id("purged", purged)
        self._last = _last_blob(last, purged)

    async def _commit(self, script: Script, arguments: list[Argument], *, subject: str) -> list[Any]:
        connection = self._alive()
        with self._guard.writing():
            return await connection.commit(script, arguments, subject=subject)

    async def _save_high_water_mark(self, *, sync: bool) -> None:
        if self._high_water_mark is None or self._connection is None:
            return
        record = Record(self._store_id, self._connection.seq, self._vote, self._last, self._purged)
        try:
            await self._high_water_mark.note(record, sync=sync)
        except StorageError as error:
            raise self._fail(error) from error.__cause__

    def _alive(self) -> FencedSession:
        self._guard.check_writable()
        return self._opened()

    def _opened(self) -> FencedSession:
        if self._connection is None or self._closed:
            raise StorageError(f"{self!r} is not open")
        return self._connection

    def _fail(self, error: StorageError) -> StorageError:
        """Remember the first failure, so that this object refuses all further writes (clause L7 of
        ``RaftLogStorage``)."""
        if self._guard.failure is None:
            self._guard.failure = error
        return error

    # --- Reading ----------------------------------------------------------------------------------------------------

    async def read_state(self) -> LogState:
        response = await self._ask(scripts.STATE, [], subject="log")
        _, _, vote_blob, committed_blob, purged_blob, first, stop, last_blob = response
        purged = codec.decode_log_id("purged", purged_blob)
        if next_index(purged) != int(first) or (not last_blob) != (int(first) == int(stop)):
            raise as_damage(
                StorageCorrupt(
                    f"the log at {self._options.location} starts at {int(first)}, but {purged} was purged last",
                    subject="log",
                    verb="read",
                    hint=f"nothing was changed; {rejoin_hint()}",
                )
            )
        return LogState(
            vote=codec.decode_vote(vote_blob),
            committed=codec.decode_log_id("committed", committed_blob),
            last_purged=purged,
            last_log_id=codec.decode_entry(last_blob, int(stop) - 1).log_id if last_blob else purged,
        )

    async def read(self, start: int, stop: int, max_bytes: int) -> list[Entry]:
        if start >= stop:
            raise StorageError(f"refused a read of the empty range [{start}, {stop})", subject="log", verb="read")
        budget = max(0, min(max_bytes, MAX_READ_BYTES))
        response = await self._ask(scripts.READ, [start, stop, budget], subject="log")
        return [codec.decode_entry(blob, start + offset) for offset, blob in enumerate(response[2:])]

    async def payload_bytes(self, start: int, stop: int) -> int:
        """Return the memory that Redis uses for the whole log. This overestimates the payload, but transfers no
        entry."""
        connection = self._opened()
        if self._reader is None:
            raise StorageError(f"{self!r} is not open", verb="read")
        question: list[Argument] = ["MEMORY", "USAGE", connection.keys[1], "SAMPLES", 0]
        (size_bytes,) = await self._reader.exchange([question], subject="log")
        return size_bytes if isinstance(size_bytes, int) else 0

    async def info(self) -> StorageInfo:
        connection = self._opened()
        if self._reader is None:
            raise StorageError(f"{self!r} is not open", verb="read")
        await self._reader.warn_of_eviction()
        await self._ask(scripts.INTACT, [], subject="log")
        if isinstance(self._guard.failure, StoreLostWrites) and connection.claimed:
            await uncancelled(self._accept_return())
        sizes = await self._reader.exchange([["MEMORY", "USAGE", key] for key in connection.keys], subject="store")
        facts = connection.facts
        details = {
            "epoch": str(connection.epoch),
            "changes": str(connection.seq),
            "reconnects": str(connection.reconnects),
            "witness": "none: the node has no data_dir"
            if self._high_water_mark is None
            else f"{self._options.witness}: {self._high_water_mark.path}",
        }
        durability = "unknown"
        if facts is not None:
            details |= {"server": f"{facts.product} {facts.version}", "replicas": str(facts.replicas)}
            durability = facts.durability
            if self._options.durability == "relaxed":
                durability = f"relaxed: nothing is demanded of the server ({durability})"
        return StorageInfo(
            adapter="redis",
            location=self._options.location,
            size_bytes=sum(size for size in sizes if isinstance(size, int)),
            durability=durability,
            details=details,
        )

    async def _ask(self, script: Script, arguments: list[Argument], *, subject: str) -> list[Any]:
        """Run a read-only script. It also detects that Redis has lost confirmed writes."""
        connection = self._opened()
        if self._reader is None:
            raise StorageError(f"{self!r} is not open", verb="read")
        try:
            return await self._reader.ask(script, connection.keys, arguments, connection, subject=subject)
        except StoreLostWrites as error:
            raise self._fail(error) from None


def _last_blob(last: LogId | None, purged: LogId | None) -> bytes:
    """Encode the log id of the last entry in the Redis list. Returns empty bytes if all entries are purged, because the
    list is empty then."""
    if last is None or last.index < next_index(purged):
        return b""
    return codec.encode_log_id("last", last)
