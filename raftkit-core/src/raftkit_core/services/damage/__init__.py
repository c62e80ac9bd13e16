"""Finds damage in a node's files, and repairs it.

- ``checks.py`` reads the snapshot and the log in small steps.
- ``repair.py`` runs those checks in the background, and rebuilds what is damaged from the state in memory.
- ``file_watch.py`` notices files that vanish.
- ``leaving.py`` takes a running node that cannot be repaired out of its cluster.
- ``rejoin.py`` decides whether a node that cannot be repaired may set its data aside.
- ``quorum_check.py`` asks the members whether they will keep theirs.

*Damage* is a failed checksum, or a listed file that is cut or missing from an existing folder. Only
``StorageError.is_damage`` says so, because edited types and an unmounted disk raise ``StorageCorrupt`` too.

A running node repairs damage:

1. ``repair.py:Repair._check_regularly`` reads the snapshot and the log soon after the start, and then once a day.
   ``runtime/file_faults.py:FileFaults`` reports what the loop cannot read, and ``file_watch.py:FileWatch`` a missing
   file.
2. ``repair.py:Repair.found`` gives the node a flaw.
3. ``repair.py:Repair._repair_snapshot`` builds a new snapshot. ``repair.py:Repair._repair_log`` has the storage rewrite
   all that its ``open`` reads, and purges the unreadable entries. That works only for applied entries, because the
   state lacks the effect of the others.
4. The flaw ends only when a new check passes. If the storage cannot check or rewrite its files, the flaw stays.

If the log's folder is gone, or a missing file of the log cannot be rewritten,
``runtime/file_faults.py:FileFaults.withdraw`` ends all writes, acknowledgements and votes. The node keeps running,
because its memory may be the last copy of the state.

A server may lack data only for a while, as when Redis has started without its volume. Its adapter says so with the
reason ``data_missing``:

1. ``runtime/file_faults.py:FileFaults.waits_for_log`` withdraws the node, but drops no write. The failed one waits in
   ``runtime/log_writer.py:LogWriter.repeat``, and the others behind it.
2. ``leaving.py:Leaving._has_data_again`` asks the storage whether it has every confirmed write again. A requested
   rejoin goes first.
3. ``runtime/file_faults.py:FileFaults.resume`` lets the writes go on. For Raft the disk has only been slow: no vote or
   acknowledged entry is lost, and the node has promised nothing meanwhile.

At a start, ``runtime/recovery.py:recover`` skips damaged entries that the restored state already contains. It never
skips damage that the storage reports when it opens, because a vote or a truncation may be lost with it.

With ``rejoin_after_damage``, a node rejoins if it cannot start, has withdrawn, or has a damaged state machine:

1. ``rejoin.py:ask_for_quorum`` asks the leader to commit an entry without this node. ``rejoin.py:Rejoiner.request``
   checks the answer and the other conditions.
2. ``storage/data_folder.py:DataFolder.request_rejoin`` records the decision in a file, so that it survives a crash.
3. The next start moves the data to a folder ``damaged-N``. The new store needs a rejoin from its first write, so it can
   never bootstrap a cluster, and autopilot admits it like any emptied node.
"""
