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
"""
