"""The services of a replicated class. Other services know a class only as a ``ClassMachine``, and import nothing of
``replicated``.

- ``reads`` builds the next four, and connects them with the node's reads.
- ``queries`` decides whether a query runs in the event loop or in a thread.
- ``short_queries`` runs the queries of one frame after one confirmation.
- ``lone_queries`` runs a single quick query without a task.
- ``watched_queries`` runs a watched query again when something that it has read has changed.
- ``data`` serves exports, the change feed and corrections.
- ``edits`` prepares nodes for an edit of the class.
- ``migrations`` runs those of the class, and ``node_gate`` holds the program's calls until then.
- ``dates`` agrees ``self.now`` with the other voters.
- ``timers`` proposes the commands that are due.
- ``leader_runs/`` decides when the leader runs the commands.

A query runs in the event loop (``queries.py:Queries``). ``replicated/tracking/interrupter.py`` interrupts a long one
where it reads the state, and ``replicated/running/frozen.py:FrozenRun`` repeats it in a thread, which copies the
containers that it reaches.

For an export or the change feed, ``data.py:DataService`` sends stored bytes: the frames of a view of the state, or the
effects that ``replicated/leader/recent_effects.py:RecentEffects`` has kept. Only the reader turns them into rows, in
``client/data.py:DataCalls`` with ``replicated/rows.py``. So both formats are also wire formats. The layout of the types
comes with them, and a reader without the class takes the defaults of omitted fields from it
(``replicated/editing/omitted_fields.py``). ``offline/reading.py`` reads the same data from a backup.
``offline/rewind.py`` replays the log in a node's backup up to an index, without starting a node; the setting
``history_bytes`` delays purges for it.

A correction has two steps, so that validators run once. ``replicated/leader/paths.py:Target.preview`` computes the new
record on the leader, outside the log. ``replicated/leader/paths.py:correct`` stores that record on the working copy,
and leaves an ordinary effect.
"""
