"""The content of declared indexes. Each node derives it from its dicts, so it is in no log, snapshot or hash.

- ``ordering`` turns values into bytes that sort alike.
- ``formulas`` checks what the lambdas of an index use, and ``probe`` what they return.
- ``definition`` turns records into the entries of one index, and entries into cursors.
- ``content`` holds those entries in order, and counts duplicates.
- ``upkeep`` lets all indexes of a state follow a command or an effect, and refuses new duplicates.
- ``drafts`` shows a command its own changes.

Of ``replicated``, it may import only ``tracking`` and ``encoding``.
"""
