"""Mistakes that an author may make in each scaffold of ``raftkit plugins new``, and the case that must find each."""

# ruff: noqa: E501 (the texts of edits are not wrapped)

from typing import NamedTuple


class Mistake(NamedTuple):
    """``edits`` are pairs of a text in the scaffold and its replacement. ``case`` is part of the name of a case."""

    case: str
    edits: tuple[str, ...]


def found_by(case, *edits):
    return Mistake(case, edits)


def with_method(head, *body):
    """Return the edit that adds a method to the storage."""
    return "    def local_folder(", "\n        ".join([f"    {head}", *body]) + "\n\n    def local_folder("


SYNC = "        sync_data(descriptor)\n        self._size += len(data)"
IDENTITY = "Record(identity=identity)"
APPEND = "            self._append(record)\n"
REMOVED = "l2_every_promise_holds"
LOCK = "self._lock.acquire(context.node_id)"
MKDIR = "self.path.parent.mkdir(parents=True, exist_ok=True)"

ONLY_NEW_FOLDERS = (
    "make_durable_folder(self.path.parent)",
    "self.path.parent.exists() or make_durable_folder(self.path.parent)",
)

STORAGE = {
    "the file is not watched": found_by("l14_a_copy", "self._lock.watch_files([self.path])", "pass"),
    "a rewritten file is not watched": found_by("l14_a_copy", "self._lock.watch_files(self.local_files())", "pass"),
    "a closed loop keeps the lock": found_by(
        "l11_another_loop", "LoopLock()", "lambda lock=__import__('asyncio').Lock(): lock"
    ),
    "a missing store has no reason": found_by("l12_a_dry_run", ', reason="no_store"', ""),
    "a purge deletes nothing": found_by(
        "l5_the_space", "REWRITE_BYTES_MIN = 4 * 1024 * 1024", "REWRITE_BYTES_MIN = 2**60"
    ),
    "open does not sync what it finds": found_by("l13_what_a_start", "sync_data(self._descriptor)  # a killed", "#"),
    "a folder that exists counts as durable": found_by("l13_what_a_start", *ONLY_NEW_FOLDERS),
    "no sync": found_by("l2_entries_survive_a_power", SYNC, "        self._size += len(data)"),
    "the name of a new file is not synced": found_by(
        "l2_an_identity_survives", "sync_folder(self.path.parent)  #", "#"
    ),
    "the rename of a rewrite is not synced": found_by(
        "l3_a_crash_while_megabytes",
        "sync_folder(self.path.parent)\n        self._descriptor,",
        "self._descriptor,",
    ),
    "a rewrite renames before it writes": found_by(
        "l3_a_crash_while_megabytes",
        "        replace_file(scratch, self.path)\n",
        "",
        "os.O_TRUNC)\n",
        "os.O_TRUNC)\n        replace_file(scratch, self.path)\n",
    ),
    "a rewrite drops the identity": found_by(
        "l2_a_purge_of_megabytes", "identity=self._identity, batch=left", "batch=left"
    ),
    "a rewrite drops the vote": found_by(
        "l2_a_purge_of_megabytes", "LogBatch(self._vote, None,", "LogBatch(None, None,"
    ),
    "scrub rewrites nothing": found_by("l5_a_scrub", "await in_thread(self._scrub)", "pass"),
    "an estimate is declared exact": found_by(
        "l8_the_payload_bytes",
        "    def local_folder(",
        "    exact_payload_bytes = True\n\n    async def payload_bytes(self, start, stop):\n"
        "        return self._entry_bytes\n\n    def local_folder(",
    ),
    "a listed file does not exist": found_by(
        "l14_the_listed_files", "return [self.path]", "return [self.path.with_suffix('.new')]"
    ),
    "the check reads only what is in memory": found_by(
        "l14_a_store_that_passes",
        "position, end, rewrites = 0, self._size,",
        "position, end, rewrites = 0, 0,",
    ),
    "a repair only appends to the damaged file": found_by(
        "l14_after_a_rewrite",
        *with_method("async def rewrite_files(self):", "await self.save_identity(self._identity)", "return True"),
    ),
    "a repair rewrites the file in place": found_by(
        "l14_a_crash_during",
        *with_method("async def rewrite_files(self):", "return await self.scrub()"),
        'self.path.with_name(self.path.name + ".new")',
        "self.path",
    ),
    "entries are written before the vote": found_by(
        "l3_a_crash_during",
        APPEND,
        "            if record.batch and record.batch.vote:\n"
        "                self._append(Record(batch=msgspec.structs.replace(record.batch, vote=None)))\n"
        "                record = Record(batch=LogBatch(record.batch.vote))\n" + APPEND,
    ),
    "a torn record stays in the file": found_by("l3_a_crash_during", "if end < size:", "if False:"),
    "a stranger cuts off a torn record": found_by(
        "l1_another_node_does_not",
        "end, size = self._replay()\n",
        "end, size = self._replay()\n        os.truncate(self.path, end)\n",
    ),
    "a torn record counts as damage": found_by(
        "l3_a_crash_during", "file.read(length)) < length:", "file.read(length)) < 0:"
    ),
    "the length has no checksum": found_by(
        "l9_a_changed_byte", "if crc_of_length(length) != length_checksum:", "if False:"
    ),
    "a record has no checksum": found_by("l9_a_damaged_entry", "if zlib.crc32(body) != checksum:", "if False:"),
    "a missing record is not noticed": found_by(
        "l9_a_missing_entry", "                    self._check(record.batch)\n", "                    pass\n"
    ),
    "a short write is taken for a whole one": found_by(
        "l2_a_write_that_the_system", "write_at(descriptor, data", "os.pwrite(descriptor, data"
    ),
    "a failed sync is ignored": found_by(
        "l7_a_failed_sync",
        SYNC,
        "        try:\n            sync_data(descriptor)\n        except OSError:\n            pass\n        self._size += len(data)",
    ),
    "memory changes before the disk": found_by(
        "l7_a_failed_write_is_not",
        APPEND + "            self._apply(record)\n",
        "            self._apply(record)\n" + APPEND,
    ),
    "a cancelled write is left running": found_by(
        "l6_a_write_that_waits",
        "in_thread(self._write, Record(batch",
        "__import__('asyncio').to_thread(self._write, Record(batch",
    ),
    "close does not wait for a write": found_by(
        "l6_a_write_that_waits",
        "async with self._write_lock():\n            await in_thread(self._close)",
        "self._close()",
    ),
    "close leaves the file open": found_by(
        "l11_closed_handles_keep", "            os.close(descriptor)\n", "            pass\n"
    ),
    "a tool creates a store": found_by("l12_a_tool_creates", "not context.creates and", "False and"),
    "an index has 32 bits": found_by("l2_indexes_and_terms", "last = entry.index", "last = entry.index % 2**32"),
    "the identity loses its addresses": found_by(
        "l2_the_identity_read_back",
        IDENTITY,
        "Record(identity=msgspec.structs.replace(identity, addresses=msgspec.UNSET))",
    ),
    "the identity has a column for each field of today": found_by(
        "l2_a_field_that_a_later", IDENTITY, "Record(identity=StoreIdentity(*msgspec.structs.astuple(identity)[:17]))"
    ),
    "the lock outlives its process": found_by(
        "l2_what_was_acknowledged",
        "self._lock.acquire(context.node_id)",
        "self._lock.acquire(context.node_id)\n        os.mkdir(f'{self.path}.held')",
        "        self._lock.release()\n",
        "        if self._lock.descriptor is not None:\n            os.rmdir(f'{self.path}.held')\n"
        "        self._lock.release()\n",
    ),
    "there is no lock": found_by("l1_an_opener_in_another", "self._lock.acquire(context.node_id)", "pass"),
    "the lock is taken after the repair": found_by(
        "l1_a_second_opener_does_not",
        "        self._lock.acquire(context.node_id)\n",
        "",
        "        self._size = end\n",
        "        self._lock.acquire(context.node_id)\n        self._size = end\n",
    ),
    "a scratch file is deleted before the lock": found_by(
        "l1_a_second_opener_does_not",
        "        self._lock.acquire(context.node_id)\n",
        "        Path(f'{self.path}.new').unlink(missing_ok=True)\n        self._lock.acquire(context.node_id)\n",
    ),
    "a failed rewrite is not the last write": found_by(
        "l7_whichever",
        "            if self._size > REWRITE",
        "        with self._guard.translating('write'):\n            if self._size > REWRITE",
    ),
    "a failed rename is ignored": found_by(
        "l7_whichever",
        "replace_file(scratch, self.path)",
        "with __import__('contextlib').suppress(OSError):\n            replace_file(scratch, self.path)",
    ),
    "a rewrite keeps one page of entries": found_by(
        "l2_a_long_log", "list(self._entries), self._c", "self._entries[:10_000], self._c"
    ),
    "a rewrite releases the lock": found_by(
        REMOVED, "os.close(new)", "os.close(new)\n            self._lock.release()"
    ),
    "a rewrite leaves the old file open": found_by(REMOVED, "self._close_file()  # Windows", "#"),
    "a rewrite of an empty log forgets the purged id": found_by(
        REMOVED, "None, self._last_purged, list(", "None, self._last_purged if self._entries else None, list("
    ),
    "a rewrite keeps the first identity": found_by(
        REMOVED,
        "self._identity = record.identity",
        "self._identity = record.identity\n            vars(self).setdefault('first', record.identity)",
        "identity=self._identity, batch",
        "identity=self.first, batch",
    ),
    "an old scratch file is not emptied": found_by("l3_a_crash_while_megabytes", " | os.O_TRUNC", ""),
    "a new folder is not synced": found_by("l2_a_folder_that", "make_durable_folder(self.path.parent)", MKDIR),
    "a tool takes no lock": found_by("l1_every_opener", LOCK, f"context.creates and {LOCK}"),
    "a truncation below the first entry counts from the end": found_by(
        "l2_every_kind",
        "max(batch.truncate_since - self._first_index(), 0)",
        "batch.truncate_since - self._first_index()",
    ),
    "a batch with committed is not synced": found_by(
        "l2_every_kind",
        SYNC,
        "        (record.batch and record.batch.committed and not record.batch.vote) or" + SYNC[7:],
    ),
    "a failed write releases the lock": found_by(
        "l7_a_failed_sync",
        "        self._guard.check_writable()\n",
        "        self._guard.failure and self._close()\n        self._guard.check_writable()\n",
    ),
    "close releases the lock before it waits": found_by(
        "l6_a_write_that_waits",
        "async def close(self) -> None:\n",
        "async def close(self) -> None:\n        self._lock.release()\n",
    ),
    "a cancelled save of the identity is left running": found_by(
        "l6_a_write_that_waits",
        "in_thread(self._write, Record(identity",
        "__import__('asyncio').to_thread(self._write, Record(identity",
    ),
    "a cancelled open is left running": found_by(
        "l6_a_write_that_waits", "in_thread(self._open", "__import__('asyncio').to_thread(self._open"
    ),
    "a checksum covers the first 64 KiB": found_by(
        "l9_a_changed_byte_in_mega", "crc32(body) !=", "crc32(body[:65536]) !=", "crc32(body))", "crc32(body[:65536]))"
    ),
    "damage is reported once and cut off": found_by(
        "l9_a_damaged_entry", "!= checksum:\n", "!= checksum:\n            os.truncate(self.path, position)\n"
    ),
    "the log is read before the lock is taken": found_by(
        "l1_an_opener_that_overlaps",
        f"        {LOCK}\n",
        "",
        "        check_store_identity(",
        f"        {LOCK}\n        check_store_identity(",
    ),
    "the file is opened before the lock is taken": found_by(
        "l1_an_opener_that_overlaps",
        f"        {LOCK}\n",
        "",
        "        end, size =",
        f"        {LOCK}\n        end, size =",
    ),
    "a vote within the same term is not synced": found_by(
        "l3_every_shape",
        SYNC,
        "        vote = record.batch and not record.batch.entries and record.batch.vote\n"
        "        (vote and self._vote and vote.term == self._vote.term) or" + SYNC[7:],
    ),
    "a large batch is split, with the vote in its last piece": found_by(
        "l3_every_size",
        APPEND,
        "            rest = record.batch\n"
        "            while rest and len(rest.entries) > 1000:\n"
        "                self._append(Record(batch=LogBatch(None, rest.truncate_since, rest.purge_upto, rest.entries[:1000])))\n"
        "                rest = LogBatch(rest.vote, None, None, rest.entries[1000:], rest.committed)\n"
        "            self._append(Record(record.identity, rest))\n",
    ),
    "the store is closed during a rewrite": found_by(
        "l8_entries_that_stay",
        "        new = open_file(",
        "        self._is_open = False\n        new = open_file(",
        "os.O_RDWR), len(data)",
        "os.O_RDWR), len(data)\n        self._is_open = True",
    ),
    "zeros count as the end of the file": found_by(
        "l9_a_changed_byte",
        "        if crc_of_length(length) !=",
        "        if not length:\n            return None\n        if crc_of_length(length) !=",
    ),
    "the identity has no checksum": found_by(
        "l9_a_changed_byte_in_the_identity", "if zlib.crc32(body) !=", "if position and zlib.crc32(body) !="
    ),
    "entries out of order are no hole": found_by(
        "l2_every_kind",
        "        for entry in batch.entries:\n",
        "        for entry in sorted(batch.entries, key=lambda each: each.index):\n",
    ),
    "a tool does not repair a torn record": found_by(
        "l3_every_size", "if end < size:", "if end < size and context.creates:"
    ),
    "each node has its own lock": found_by(
        "l1_a_new_store_is_locked",
        LOCK,
        f"self._lock = StoreLock(Path(f'{{self.path}}.{{context.node_id}}'))\n        {LOCK}",
    ),
    "a tool creates the folder": found_by(
        "l12_a_tool_creates_no_folder",
        "        if not context.creates and",
        "        make_durable_folder(self.path.parent)\n        if not context.creates and",
    ),
}

SAVE = "            self._save_position(db, batch.last_log_id,"
RESTORED = "        self._save_position(db, meta.last_log_id,"
DIGEST = "return digest_of(self.snapshot())"
EXECUTE = "    if command.amount <= 0:\n"
LIVES = "m5_every_promise_holds"
BEGIN_RESTORE = "    def _begin_restore(self, db: sqlite3.Connection) -> None:\n"


def deferring(sync):
    """Return the edit that lets the state machine defer its syncs."""
    return with_method(
        "def defer_syncs(self):",
        'self._writer.execute("PRAGMA synchronous = NORMAL")',
        f"return lambda: self._write(lambda db: {sync})",
    )


MACHINE = {
    "the files are not watched": found_by("m9_a_copy", "self._lock.watch_files(self.local_files())", "pass"),
    "close waits for a batch of a closed loop": found_by(
        "m11_another_loop",
        "        self.path = path\n",
        "        self.path, self.turn = path, __import__('asyncio').Lock()\n",
        "return await in_thread(run)",
        "async with self.turn:\n            return await in_thread(run)",
        "await in_thread(self._close,",
        "async with self.turn:\n            await in_thread(self._close,",
    ),
    "a checkpoint as the sync": found_by(
        "m13_a_sync_works_while", *deferring('db.execute("PRAGMA wal_checkpoint").fetchall()')
    ),
    "data and position in two transactions": found_by("m5_a_crash_leaves", SAVE, "            db.commit()\n" + SAVE),
    "two transactions, seen by kills alone": found_by(
        "m5_a_killed_process", SAVE, "            db.commit()\n            __import__('time').sleep(0.005)\n" + SAVE
    ),
    "a restore in two transactions": found_by("m5_a_crash_leaves", RESTORED, "        db.commit()\n" + RESTORED),
    "records in a transaction of their own": found_by(
        "m5_a_crash_leaves",
        "        for key, value in records:",
        "        db.commit()\n        for key, value in records:",
    ),
    "synchronous is NORMAL": found_by("m5_what_was_confirmed", "synchronous = FULL", "synchronous = NORMAL"),
    "synchronous is OFF": found_by("m5_a_crash_leaves", "synchronous = FULL", "synchronous = OFF"),
    "the position is that of the last command": found_by(
        "m5_positions_are_exact",
        "db, batch.last_log_id,",
        "db, batch.entries[-1].log_id if batch.entries else batch.last_log_id,",
    ),
    "durable is not set": found_by("m5_a_machine_that_is_not", "durable = True", "durable = False"),
    "a snapshot begins at its first read": found_by(
        "m3_a_snapshot_is_of_the_moment",
        "self._check_position(db)  # the first read fixes what the transaction sees",
        "",
        "RowSnapshot(accounts.dump(db),",
        "RowSnapshot((row for _ in [0] for row in accounts.dump(db)),",
    ),
    "a snapshot is one chunk": found_by(
        "m3_a_large_state",
        "        return snapshot\n",
        "        async def whole():\n            yield b''.join([chunk async for chunk in snapshot])\n        return whole()\n",
    ),
    "a digest is taken when it is awaited": found_by(
        "m7_a_digest_is_of",
        DIGEST,
        "async def later():\n            return await digest_of(self.snapshot())\n        return later()",
    ),
    "a digest ignores the data": found_by("m7_the_digest_changes", DIGEST, "return '00'"),
    "a digest ignores the balances": found_by(
        "m7_the_digest_changes", DIGEST, "return repr([name for name, _ in accounts.dump(self._reader)]).encode().hex()"
    ),
    "a digest covers one page of rows": found_by(
        "m7_the_digest_covers_the_last_of_thousands",
        DIGEST,
        "return digest_of(RowSnapshot(accounts.dump(self._reader).fetchmany(1000), self._guard))",
    ),
    "a snapshot has one page of rows": found_by(
        "m3_a_snapshot_of_thousands", 'ORDER BY name"', 'ORDER BY name LIMIT 2000"'
    ),
    "a restore deletes one page of rows": found_by(
        "m4_thousands_of_rows",
        '"DELETE FROM accounts"',
        '"DELETE FROM accounts WHERE name IN (SELECT name FROM accounts LIMIT 1000)"',
    ),
    "queries read through the writer": found_by(
        "m8_a_query_does_not_see_an_unfinished",
        "    def query(self, query: Any) -> Any:\n",
        "    def query(self, query):\n        return accounts.answer(self._writer, query)\n",
    ),
    "answers are cached for ever": found_by(
        "m8_answers_follow",
        "return accounts.answer(db, query)",
        "return vars(self).setdefault(query.account, accounts.answer(db, query))",
    ),
    "a refusal keeps its changes": found_by(
        "m2_a_refusal_is_a_result",
        'db.execute("ROLLBACK TO command")\n            result = refusal',
        "result = refusal",
    ),
    "a disk error is a refusal": found_by(
        "m10_a_failed_write",
        "        except CommandRejected as refusal:\n",
        "        except sqlite3.Error:\n            result = CommandRejected('failed')\n        except CommandRejected as refusal:\n",
    ),
    "a failed write is not the last": found_by(
        "m10_a_failed_write", "self._guard.writing()", "self._guard.translating('write')"
    ),
    "a cancelled restore stays open": found_by(
        "m4_a_restore_that_is_cancelled",
        "except BaseException:\n            with suppress",
        "except Exception:\n            with suppress",
    ),
    "a folder that exists counts as durable": found_by("m12_what_a_start", *ONLY_NEW_FOLDERS),
    "a restore keeps old records": found_by("m5_a_restore_sets", 'db.execute("DELETE FROM raft_records")', "pass"),
    "a command reads the day": found_by(
        "m1_another_process", EXECUTE, "    _add(db, 'days', int(__import__('time').time() // 86400))\n" + EXECUTE
    ),
    "a command reads the time zone": found_by(
        "m1_another_process", EXECUTE, "    _add(db, __import__('time').strftime('%z'), 1)\n" + EXECUTE
    ),
    "a command uses hash": found_by(
        "m1_another_process", EXECUTE, "    _add(db, 'hashes', hash('a') % 10**9)\n" + EXECUTE
    ),
    "there is no lock": found_by("m9_a_second_opener", "self._lock.acquire(context.node_id)", "pass"),
    "the owner is not checked": found_by("m9_the_state_of_another", ".check(context, self.name, str(self.path))", ""),
    "errors of open are not translated": found_by("m9_files_full", 'self._guard.translating("open")', "suppress()"),
    "free pages count as state": found_by("the_measured_size", "(page_count - freelist_count)", "page_count"),
    "close leaves snapshots open": found_by("m11_a_closed_machine_keeps", "[*self._snapshots, reader]", "[reader]"),
    "a tool creates a store": found_by("m9_a_tool_creates", "not context.creates and", "False and"),
    "close leaves a connection open": found_by(
        "m11_a_closed_machine_keeps", "reader, self._reader = self._reader, None", "reader = None"
    ),
    "a snapshot is read in pages without a transaction": found_by(
        "m3_views_of_thousands",
        'db.execute("BEGIN")\n                self._check_position(db)',
        "",
        '    return db.execute("SELECT name, balance FROM accounts ORDER BY name")',
        "    def page(at):\n"
        '        return db.execute("SELECT * FROM accounts ORDER BY name LIMIT 1000 OFFSET ?", (at,)).fetchall()\n'
        "    import itertools as i\n"
        "    return i.chain(page(0), i.chain.from_iterable(i.takewhile(bool, map(page, i.count(1000, 1000)))))",
    ),
    "an operational error is a refusal": found_by(
        "m10_whichever", "except sqlite3.IntegrityError:", "except (sqlite3.IntegrityError, sqlite3.OperationalError):"
    ),
    "a failed commit of a restore is ignored": found_by(
        "m10_whichever",
        "        db.commit()\n",
        "        with suppress(sqlite3.OperationalError):\n            db.commit()\n",
    ),
    "sync stays off after a failed restore": found_by(
        LIVES,
        BEGIN_RESTORE,
        BEGIN_RESTORE + '        db.execute("PRAGMA synchronous = NORMAL")\n',
        "        db.commit()\n",
        '        db.commit()\n        db.execute("PRAGMA synchronous = FULL")\n        db.execute("PRAGMA user_version = 1")\n',
    ),
    "only damage and cancellation undo a restore": found_by(
        LIVES,
        "except BaseException:\n            with suppress",
        "except (StorageError, __import__('asyncio').CancelledError):\n            with suppress",
    ),
    "a refused query leaves its transaction open": found_by(
        LIVES,
        'translating("read"), db:',
        'translating("read"):',
        "return accounts.answer(db, query)",
        "answer = accounts.answer(db, query)\n            db.commit()\n            return answer",
    ),
    "a cache is emptied before the write": found_by(
        LIVES,
        "return accounts.answer(db, query)",
        "return self.answers.setdefault(query, accounts.answer(db, query))",
        "        self.path = path\n",
        "        self.path, self.answers = path, {}\n",
        BEGIN_RESTORE,
        BEGIN_RESTORE + "        self.answers.clear()\n",
        "        return results\n",
        "        self.answers.clear()\n        return results\n",
    ),
    "a tool takes no lock": found_by(LIVES, LOCK, f"context.creates and {LOCK}"),
    "a restore revives a failed machine": found_by(
        "m10_a_failed_write",
        "            await self._write(self._begin_restore)",
        "            self._guard.failure = None\n            await self._write(self._begin_restore)",
    ),
    "a restore at the same position is skipped": found_by(
        "m5_a_restore_of_an_older",
        "            await self._write(self._begin_restore)",
        "            if (await self.applied_state()).applied == meta.last_log_id:\n                return\n            await self._write(self._begin_restore)",
    ),
    "a new folder is not synced": found_by("m5_a_folder_that", "make_durable_folder(self.path.parent)", MKDIR),
}

OWN_NETWORK = {
    "probes are not passed on": found_by(
        "t9_the_client_api_follows", "self._client_api.answer_probes(node_id)", "nullcontext()"
    ),
    "reload is not passed on": found_by("t9_the_client_api_follows", "self._client_api.reload()", "pass"),
    "attach is not passed on": found_by("t9_the_client_api_follows", "self._client_api.attach(raft)", "pass"),
    "the client API is not stopped": found_by(
        "t9_the_client_api_follows", "await self._client_api.stop_serving(group)", "pass"
    ),
    "the client API is not closed": found_by("t9_the_client_api_follows", "await self._client_api.close()", "pass"),
    "the client API is not advertised": found_by(
        "t9_the_client_api_follows", "self._client_api.advertised().peer", "None"
    ),
    "the client API loses the security settings": found_by(
        "t9_the_client_api_follows",
        "settings.client, context)",
        "settings.client, type(context)(context.node_id, clock=context.clock))",
    ),
    "advertise is ignored": found_by("t1_the_option_advertise", "self._settings.advertise or ", ""),
    "both channels are one": found_by(
        "t3_a_heartbeat_gets_through",
        'super().__init__(lane("control"), lane("data"),',
        'super().__init__(both := lane("data"), both,',
        "(DATA_KINDS, MAX",
        "(DATA_KINDS | CONTROL_KINDS, MAX",
    ),
    "control frames are too small": found_by(
        "t2_each_request_reaches", "CONTROL_FRAME_BYTES = 4096", "CONTROL_FRAME_BYTES = 256"
    ),
    "a snapshot is not drained": found_by(
        "t6_a_snapshot_is_read_only",
        "                    await writer.drain()\n                    progressed()",
        "                    progressed()",
    ),
    "a snapshot only yields to the loop": found_by(
        "t6_a_snapshot_is_read_only",
        "await writer.drain()\n                    progressed()",
        "await asyncio.sleep(0)\n                    progressed()",
    ),
    "large frames are overtaken": found_by(
        "t2_small_messages",
        "            self._writer.write(framed(frame))",
        "            if len(frame) > 256 * 1024:\n"
        "                asyncio.get_running_loop().call_soon(self._writer.write, framed(frame))\n"
        "            else:\n"
        "                self._writer.write(framed(frame))",
    ),
    "a reset is not reported": found_by(
        "t5_a_connection_that_breaks",
        "(EOFError, OSError, FrameError) as error:\n            reason",
        "(EOFError, FrameError) as error:\n            reason",
    ),
    "bare connects keep their slots": found_by(
        "t7_strangers_who_have_left",
        "del self._connections[task]",
        "self._connections[task] and self._connections.pop(task)",
    ),
    "a greeting has no deadline": found_by(
        "t7_strangers_who_stay", "HELLO_DEADLINE):\n                lane, group", "None):\n                lane, group"
    ),
    "a hello has no deadline": found_by(
        "t7_strangers_who_stay", "None if served.peer else writer.transport.abort()", "None"
    ),
    "the deadline of the hello ends peers too": found_by("t7_strangers_who_stay", "None if served.peer else ", ""),
    "a frame has no limit": found_by("t7_a_frame_without", "if length > max_bytes:", "if False:"),
    "a length is read in one piece": found_by(
        "t2_messages_that_arrive",
        "readexactly(LENGTH_BYTES)",
        "read(LENGTH_BYTES)",
    ),
    "a ticket is valid twice": found_by(
        "t6_the_stream_of", "self._tickets.pop(offer.ticket, None)", "self._tickets.get(offer.ticket)"
    ),
    "groups are matched by prefix": found_by("t7_many_groups", " if served == group]", " if served.startswith(group)]"),
    "all connections wait for room together": found_by(
        "t3_a_heartbeat_gets_through_when_the_peer",
        "                await served.wait_for_room()\n",
        "                async with vars(self).setdefault('lock', asyncio.Lock()):\n                    await served.wait_for_room()\n",
    ),
    "sent chunks are no progress": found_by(
        "t6_a_slow_transfer", "await writer.drain()\n                    progressed()", "await writer.drain()"
    ),
    "an installation is no progress": found_by(
        "t6_a_slow_transfer", "if body.is_read and not install.done():", "if False:"
    ),
    "a broken snapshot ends like a whole one": found_by(
        "t6_a_snapshot_whose_source", 'raise NetworkError(f"the snapshot stream broke: {error}") from error', "return"
    ),
    "two nodes share a port": found_by(
        "t7_an_address_that_is_taken",
        "listen.host, listen.port, limit",
        "listen.host, listen.port, reuse_port=True, limit",
    ),
    "a taken port has the wrong error": found_by(
        "t7_an_address_that_is_taken", "error.errno == errno.EADDRINUSE", "False"
    ),
    "stopping a group stops all": found_by("t7_a_group_stops", " if served == group]", "]"),
    "a stopped group keeps its connections": found_by("t7_a_group_stops", " if served == group]", " if False]"),
    "garbage is an unhandled error": found_by(
        "t7_strangers", "(asyncio.LimitOverrunError, ValueError)", "asyncio.LimitOverrunError"
    ),
    "ended connections still count": found_by("t7_connections_that_have", "del self._connections[task]", "pass"),
    "port 0 is an address": found_by("t1_an_address_with", "address.port == 0 or ", ""),
    "handlers outlive their connection": found_by("t7_closing_ends", "await served.close()", "pass"),
    "an announcement has no timeout": found_by(
        "t8_an_announcement_needs", "asyncio.timeout(timeout)", "asyncio.timeout(None)"
    ),
    "a refused announcement looks like no answer": found_by(
        "t8_an_announcement_reaches", "else from_info(refusal)", "else Unreachable('refused')"
    ),
    "an idle link connects again by itself": found_by(
        "t1_an_idle_connection",
        "                self._connection.received(await read_frame(self._reader, self._limit))\n",
        "                try:\n"
        "                    self._connection.received(await read_frame(self._reader, self._limit))\n"
        "                except (EOFError, OSError):\n"
        "                    self._writer.transport.abort()\n"
        "                    await asyncio.sleep(0.05)\n"
        "                    self._reader, self._writer = await self._connection.redial()\n"
        "                    self._writer.write(framed(self.hello))\n"
        "                    await read_frame(self._reader, self._limit)\n",
        "        if not self._aborted and not",
        "        vars(self).setdefault('hello', frame)\n        if not self._aborted and not",
        "                return PlantedLink(",
        "                connection.redial = lambda: _connect(address, name, service.group)\n                return PlantedLink(",
    ),
    "a link closes gracefully": found_by(
        "t7_closing_releases_sockets",
        "self._writer.transport.abort()\n            self._task",
        "self._writer.close()\n            self._task",
        "finally:\n            self._writer.transport.abort()",
        "finally:\n            self._writer.close()",
    ),
    "a served connection closes gracefully": found_by(
        "t7_closing_releases_sockets",
        "[task]\n            writer.transport.abort()",
        "[task]\n            writer.close()",
    ),
    "a link drops frames when its buffer is full": found_by(
        "t2_requests_and_responses",
        "not self._writer.is_closing():",
        "self._writer.transport.get_write_buffer_size() < 2**24:",
    ),
    "a quiet connection counts as dead": found_by(
        "t6_only_the_timeout",
        "await read_frame(reader, limit)",
        "await asyncio.wait_for(read_frame(reader, limit), 10)",
    ),
    "a stalled snapshot counts as progress": found_by("t6_only_the_timeout", "body.is_read and not", "not"),
    "an installation gives one sign of life": found_by(
        "t6_only_the_timeout",
        "if body.is_read and not install.done():\n",
        "if body.is_read and not install.done():\n                    body.is_read = False\n",
    ),
    "a response has no limit": found_by("t7_a_frame_without", "self._limit = limit", "self._limit = 2**32"),
    "a ticket has no limit": found_by("t7_a_frame_without", "read_frame(reader, 4096)", "read_frame(reader, 2**32)"),
    "a chunk has no limit": found_by("t7_a_frame_without", "(self._reader, CHUNK_BYTES)", "(self._reader, 2**32)"),
    "a ticket has no deadline": found_by(
        "t7_strangers_who_stay", "HELLO_DEADLINE):\n            shown", "None):\n            shown"
    ),
    "a bad ticket is an unhandled error": found_by(
        "t7_strangers_who_have_left", "except msgspec.MsgspecError as", "except msgspec.ValidationError as"
    ),
    "the newest ticket is dropped": found_by(
        "t7_hundreds", "next(iter(self._tickets))", "next(reversed(self._tickets))"
    ),
    "a group has one ticket": found_by("t6_snapshots_of_two", "secrets.token_hex(16)", "group"),
    "a long error breaks the control channel": found_by(
        "t4_an_error_of_the_peer", "            max_frame_bytes=limit,\n", ""
    ),
    "a group counts as served before the port is bound": found_by(
        "t7_serving_can_begin",
        "if self._server is None:\n",
        "self._acceptor.services[group] = service\n            if self._server is None:\n",
    ),
    "an IPv6 address has no brackets": found_by("t1_an_ipv6", "[{self.host}]", "{self.host}"),
    "the client API is closed only if the node has listened": found_by(
        "t9_an_error",
        "self._closed = True\n",
        "self._closed = True\n        self._client_api = self._server and self._client_api\n",
    ),
    "an address is cached by node id": found_by(
        "t1_each_client", "Address.of_peer(node.peer)", "vars(self).setdefault(target, Address.of_peer(node.peer))"
    ),
    "a cached address goes past the relay": found_by(
        "t2_messages_that_arrive",
        "Address.of_peer(node.peer)",
        "vars(self).setdefault(target, Address.of_peer(node.peer))",
    ),
    "connecting blocks the event loop": found_by(
        "t1_hello_says",
        "open_connection(address.host, address.port,",
        "open_connection(sock=__import__('socket').create_connection((address.host, address.port), 5),",
    ),
    "resolving blocks the event loop": found_by(
        "t4_calls_to_a_host",
        "open_connection(address.host,",
        "open_connection(__import__('socket').gethostbyname(address.host),",
    ),
    "the timeout of an announcement begins after connecting": found_by(
        "t4_calls_to_a_host",
        "            async with asyncio.timeout(timeout):\n                reader, writer = await _connect(target, ANNOUNCE, announcement.group)\n",
        "            reader, writer = await _connect(target, ANNOUNCE, announcement.group)\n            async with asyncio.timeout(timeout):\n",
    ),
    "a connection above the limit keeps its slot": found_by(
        "t7_strangers_who_have_left",
        "        try:\n            if len(self._connections) > CONNECTIONS_MAX:\n                return\n",
        "        if len(self._connections) > CONNECTIONS_MAX:\n            return writer.transport.abort()\n        try:\n",
    ),
    "each byte of a greeting renews its deadline": found_by(
        "t7_strangers_who_stay",
        "HELLO_DEADLINE):\n                lane, group",
        "None):\n                lane, group",
        'line = await reader.readuntil(b"\\n")',
        "line = b''\n        while not line.endswith(b'\\n') and len(line) < 256:\n"
        "            line += await asyncio.wait_for(reader.readexactly(1), 5)",
    ),
    "a broken snapshot counts as not sent": found_by(
        "t5_every_ending", 'NetworkError(f"the snapshot stream to', 'Unreachable(f"the snapshot stream to'
    ),
    "the last group is not stopped in the client API": found_by(
        "t9_the_client_api_follows",
        "await self._client_api.stop_serving(group)",
        "self._acceptor.services and await self._client_api.stop_serving(group)",
    ),
}

NETWORK = {
    "a message has no limit": found_by("t7_a_frame_without", "if length > max_bytes:", "if False:"),
    "a length is read in one piece": found_by(
        "t2_messages_that_arrive", "readexactly(LENGTH_BYTES)", "read(LENGTH_BYTES)"
    ),
    "a send never waits": found_by(
        "t6_a_snapshot_is_read_only", "if self._writer.transport.get_write_buffer_size()", "if False"
    ),
    "a connection closes gracefully": found_by(
        "t7_closing_releases_sockets", "self._writer.transport.abort()", "self._writer.close()"
    ),
    "two nodes share a port": found_by(
        "t7_an_address_that_is_taken",
        "(connected, address.host, address.port,",
        "(connected, address.host, address.port, reuse_port=True,",
    ),
    "connecting blocks the event loop": found_by(
        "t1_hello_says",
        "open_connection(address.host, address.port,",
        "open_connection(sock=__import__('socket').create_connection((address.host, address.port), 5),",
    ),
}

MISTAKES = {"storage": STORAGE, "state-machine": MACHINE, "network": NETWORK, "own network": OWN_NETWORK}
