"""Decides whether edited code may use the data that earlier code has stored.

- ``layouts`` reads stored values with edited types, and refuses an edit that would lose or change one.
- ``stored_types`` decides which changes of types a rolling deploy may make, if commands run on the leader.
- ``declared_values`` compares the initial values and defaults, which each process computes at its import.
- ``omitted_fields`` reads a layout, to show records with all their fields where the class is missing.
- ``derived_fields`` finds the stored fields for which edited validators derive other values.
- ``sources`` finds the source files of a class, to tell whether its code has changed.

It may import ``schema``, ``attributes``, ``tracking`` and ``encoding``.
"""
