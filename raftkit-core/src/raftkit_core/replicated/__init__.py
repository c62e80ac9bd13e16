"""Replicated classes: methods are commands and queries, annotated attributes are the state.

- What applications see: ``base`` (the class), ``methods`` and ``attributes`` (its descriptors), ``calls``.
- Types and values: ``schema`` (of a class), ``shapes`` (of an attribute), ``values``, ``losses``.
- Running it: ``machine`` with ``codec``, ``refusals`` and ``frames`` (snapshots). ``state`` makes each call a
  transaction over ``containers``. ``legacy`` replaces ``state`` while the system machine is below feature level 4.
"""
