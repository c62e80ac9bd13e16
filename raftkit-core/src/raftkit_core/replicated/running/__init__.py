"""Runs a replicated class on one node.

- ``machine`` is the state machine: it runs commands, queries and due timers.
- ``monitor`` counts and times the runs of each method, and logs their failures.
- ``state`` makes each call a transaction, which is committed or rolled back. It warns about large values.
- ``inner_calls`` has what a method gets from another, and ``statements`` tells whether it drops that.
- ``migration_state`` knows how far the migrations have come, and ``migration_pages`` runs one page.
- ``frozen`` gives a query in a thread the state of one moment.
- ``legacy`` replaces ``state`` for the logs of releases up to 0.1.13, and must keep their bugs.
- ``codec`` encodes and decodes calls, and refuses unknown arguments.
- ``snapshots`` writes and loads a snapshot, and checks its hash.

It may import all of ``replicated`` except ``leader``, ``machine``, ``description`` and ``rows``.

A method never holds a committed value that it could change: dicts and sets record the keys that it touches, and it gets
copies of other mutable values. With ``run_on="leader"``, a call belongs to its thread, and all other code gets copies.
So do methods for mutable keys (``replicated/tracking/loans.py``).

A part (``replicated/parts.py``) has no state of its own: its attributes and methods join its holder's schema under
dotted names. A large commit takes several steps of the event loop, so readers await
``replicated/running/machine.py:ReplicatedMachine.settled``.
"""
