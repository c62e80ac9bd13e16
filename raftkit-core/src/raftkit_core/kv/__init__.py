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
"""
