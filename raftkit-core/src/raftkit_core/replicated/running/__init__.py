"""Runs a replicated class on one node.

- ``machine`` is the state machine: it runs commands, queries and due timers.
- ``monitor`` counts and times the runs of each method, and logs their failures.
- ``state`` makes each call a transaction, which is committed or rolled back. It warns about large values.
- ``frozen`` gives a query in a thread the state of one moment.
- ``legacy`` replaces ``state`` for the logs of releases up to 0.1.13, and must keep their bugs.
- ``codec`` encodes and decodes calls, and refuses unknown arguments.
- ``snapshots`` writes and loads a snapshot, and checks its hash.

It may import all of ``replicated`` except ``leader``, ``machine`` and ``description``.
"""
