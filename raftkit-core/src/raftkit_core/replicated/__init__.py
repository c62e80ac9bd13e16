"""Replicated classes: methods are commands and queries, annotated attributes are the state.

- What applications see: ``base`` (the class), ``context`` (what its methods inherit), ``methods`` and ``attributes``
  (its descriptors), ``calls``, ``parts`` and ``procedures``.
- Types and values: ``schema`` (of a class), ``shapes`` (of an attribute), ``values``, ``losses``. ``datatypes``
  adds types to those of msgspec, with ``annotations`` and ``models`` (pydantic). ``exact`` is the stored form from
  level 5 of the system machine on, ``readers`` reads it, and ``layouts`` compares edited types with stored data.
- Running it: ``machine`` with ``codec``, ``refusals``, ``timers``, ``snapshots`` and ``frames``. ``state`` makes each
  call a transaction over ``containers``, ``deques`` and ``mappings``, guarded by ``direct_reads``. ``legacy`` keeps the
  rules of releases up to 0.1.13. It replaces ``state`` until the cluster has raised raftkit's built-in system machine
  to feature level (version) 4.
"""
