"""The key-value machine ``kv/1``: its rules, its formats, watches, and the implementation in memory.

A key's expiry:

1. A lease is a row of ``kv/1``. ``apply.py:apply_entries`` creates it, and reports it with the results of its batch.
2. On the leader, ``lease_timers.py:LeaseTimers`` holds its deadline. A new leader reads all leases, and gives each up
   to a minute again. It counts longer ones from their dates in ``system/lease_dates.py:LeaseDates``.
3. ``services/leases/service.py:LeaseService.keep`` confirms the leadership and moves the deadline, unless the expiry
   may be in the log already. For a long lease, a renewal in the log must cover that moment first.
4. ``services/leases/service.py:LeaseService._expire`` proposes ``ExpireLeases``, one entry at a time, and every node
   deletes the leases and their keys.

For a read at an earlier revision, ``history.py:read_at`` merges the records that are unchanged since then with the
previous records in the node's buffer of changes. The revision is not a field of ``Range``, because ``Range`` is a
format of the log.

To add an operation: if it can be built from existing commands, only steps 6 to 8 apply. For a new command,
``DeleteRange`` is the model: search for it to see every case.

1. Define the command in ``types/keys.py``, with an explicit tag. Declare it under a new level in ``KV_LEVELS``, so that
   it is refused until all members know it. The tag of a command that may touch many keys begins with "transaction/", so
   that ``kv/codec.py:batch_length`` finds it.
2. Add it to the types of ``kv/codec.py:KvCodec`` and to its ``optional_types``, so that third-party ``kv/1`` machines
   do not receive it unprepared. Validate it in ``kv/checks.py:check_record_command``, before it can reach the log.
3. Write its rule once, in ``kv/apply.py``. It reads and changes a ``kv/draft.py:Draft``, which all three machines serve
   through ``kv/store.py:KvReader``. Watch events follow from the changes. Teach the model in
   ``tests/selftest/nodes/kv_model.py`` too.
4. Check that ``kv/rules.py:named_keys``, ``requests/watch_resume.py`` and ``kv/base.py:KvMachineBase.frees_space`` are
   right for it.
5. List it in ``NEWER_COMMANDS``, so that ``requests/writes.py:Writes.reach_level`` raises the level if it is still
   settling.
6. Add the method to ``client/calls.py:WriteCalls``, and one line for its blocking form to
   ``client/blocking.py:SyncWriteCalls``. That gives it to ``Raft``, ``SyncRaft``, ``Client``, ``SyncClient`` and
   sessions.
7. For HTTP, add the body to ``raftkit_http/protocol/schema.py``, and the handler with its route and role to
   ``raftkit_http/routes/kv.py``. A line in ``raftkit_http/client/blocking.py:SyncClient`` sends it from the caller's
   thread. Add the subcommand to ``raftkit_cli/subcommands/kv.py``.
8. Test it in ``tests/core/kv/`` and ``tests/http/client_api/test_one_interface.py``, and beside the newest release in
   ``tests/released/``. Show a new route in the manual; a test runs the example.
"""
