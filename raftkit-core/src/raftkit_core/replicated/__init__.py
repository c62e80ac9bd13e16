"""Replicated classes: methods are commands and queries, annotated attributes are the state.

- What applications see: ``base`` (the class), ``context`` (what its methods inherit), ``methods`` and ``attributes``
  (its descriptors), ``calls``, ``parts`` and ``procedures``.
- Types and values: ``schema`` (of a class), ``shapes`` (of an attribute), ``values``, ``losses``. ``datatypes``
  adds types to those of msgspec, with ``annotations`` and ``models`` (pydantic).
- Running it: ``machine`` with ``codec``, ``refusals``, ``timers`` and ``frames`` (snapshots). ``state`` makes each call
  a transaction over ``containers``, ``deques`` and ``mappings``. ``legacy`` keeps the rules of releases up to 0.1.13.
  It replaces ``state`` until the cluster has raised raftkit's built-in system machine to feature level (version) 4.
"""
