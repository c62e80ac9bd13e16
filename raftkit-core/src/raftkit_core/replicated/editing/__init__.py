"""Decides whether edited code may use the data that earlier code has stored.

- ``layouts`` reads stored values with edited types, and refuses an edit that would lose or change one.
- ``stored_types`` decides which changes of types a rolling deploy may make, if commands run on the leader.
- ``declared_values`` compares the initial values and defaults, which each process computes at its import.
- ``untyped_data`` is the refusal of values that earlier releases have stored without their type.
- ``equal_keys`` refuses an edit of ``__eq__`` that would merge stored keys.
- ``omitted_fields`` reads a layout, to show records with all their fields where the class is missing.
- ``derived_fields`` finds the stored fields for which edited validators derive other values.
- ``sources`` finds the source files of a class, to tell whether its code has changed.

Of ``replicated``, it may import ``schema`` and the files of its layer, ``indexing``, ``tracking`` and ``encoding``.

From level 5 on, ``replicated/encoding/stored_form.py`` writes every field, and ``replicated/encoding/readers.py``
builds records without letting a validator change or refuse them. A snapshot carries the hash of its state and the
layout of its types (``replicated/running/snapshots.py``). Under the same layout, the restored state must have that
hash. Under another one, ``layouts.py:Edit`` reads the data, and refuses the edit only if a stored value would be lost
or changed. ``runtime/stored_commands.py`` does the same for the commands in the log. ``offline/deploy.py`` runs these
checks on a backup, for ``raftkit check deploy``.

Each process computes initial values and defaults at its import, and the hellos between nodes carry their checksums. The
recorded types depend on them, so a node whose source is unchanged takes them from its last run (``declared_values``).
Its classes still have the new defaults, so it does not let msgspec or pydantic omit or fill in such a field
(``replicated/encoding/readers.py:KeptField``).

No comparison of types shows what an edited *method* would do with old commands. So
``services/classes/edits.py:EditService`` avoids the replay: it pauses commands and timers, builds a snapshot, and
purges the log. After a crash, the check of the replay decides, and ``sources.py:code_of`` tells it whether the code has
changed.
"""
