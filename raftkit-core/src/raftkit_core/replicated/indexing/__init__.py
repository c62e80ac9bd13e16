"""The content of declared indexes. Each node derives it from its dicts, so it is in no log, snapshot or hash.

- ``ordering`` turns values into bytes that sort alike.
- ``formulas`` checks what the lambdas of an index use, and ``probe`` what they return.
- ``items`` counts the items of their values.
- ``definition`` turns records into the entries of one index, and entries into cursors.
- ``content`` holds those entries in order, and counts duplicates.
- ``upkeep`` lets all indexes of a state follow a command or an effect, and refuses new duplicates.
- ``drafts`` shows a command its own changes.
- ``reading`` gives a method entries, keys and records; ``replayed_rows`` does so in commands that every node runs.

Of ``replicated``, it may import only ``tracking`` and ``encoding``.

An index is a sorted set of bytes. Its lambdas are the only code of the application that followers run on an effect, so
``formulas`` checks them at the import, and a record for which one raises stays unindexed.

``upkeep.py:Indexes.prepare`` computes the changes of a command or effect, and on the leader refuses new duplicates.
They are made only when the command is kept, so a rollback has nothing to undo. Committed indexes follow the small
effects of a batch together, before any other code runs.

The working copy, a query in a thread and a command that reads its own changes (``drafts.py:Draft``) each have a
copy-on-write fork. A query in a thread gets the records that it finds from
``replicated/tracking/shared_view.py:SharedView.record_in``, without a copy of their dict. Until a class has switched to
the leader, its commands are replayed, so they get ``replayed_rows``, whose behaviour must not change.
"""
