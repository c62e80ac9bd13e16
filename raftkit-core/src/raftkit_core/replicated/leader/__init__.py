"""What a class with ``run_on="leader"`` adds. ``services/classes/leader_runs`` decides when its commands run.

- ``working_copy`` runs a command on the leader's copy of the state, and records its changes as an *effect*.
- ``working_state`` and ``working_timers`` are that copy, and ``unapplied`` has the effects by which it is ahead.
- ``effects`` has the format of an effect in the log, and makes its changes on every node.
- ``recent_effects`` keeps the latest effects for the change feed.
- ``paths`` looks up and corrects single values, and ``index_look_up`` finds records by a secondary index.
- ``corrections`` computes the record that a correction leaves.
- ``index_edits`` finds what an effect does to the dicts that have indexes.
- ``trial`` tries the pending migrations on a copy, and runs them in pages.
- ``machine`` is the state machine that uses them.

It may import ``running`` and all that ``running`` may import.
"""
