"""Replicated classes: methods are commands and queries, annotated attributes are the state.

This folder has what users declare and call:

- ``base`` is the class ``Replicated`` with its options; ``parts`` lets one class hold another.
- ``methods`` has ``@command``, ``@query`` and ``@migration``, and ``procedures`` has ``@procedure``.
- ``schema`` reads a class when it is defined, and ``attributes`` has its descriptors.
  ``deferred_annotations`` evaluates its annotations; ``declarations`` and ``lost_types`` reject what cannot be
  replicated.
- ``indexes`` declares indexes on dicts, and reads them. ``migrations`` checks the declared migrations, and names them.
- ``context`` is what a method can use on ``self``: the time, new ids, and the scheduling of timers.
- ``calls`` is the caller's side: awaiting a call, and watching a query. ``wrong_types`` explains a wrong argument, and
  ``awaited`` is the async form of a blocking connection.
- ``failed_timers`` lets operators list, retry and drop timers, and ``description`` describes the methods as JSON.
- ``machine`` makes the state machine for a class. ``rows`` turns its stored data into exports and changes.

Each subfolder is a layer: ``encoding`` stores single values, ``tracking`` records changes of containers, ``indexing``
derives indexes, ``editing`` compares versions of a class, ``running`` applies commands, and ``leader`` adds
``run_on="leader"``. Among these and the files above, imports point to the right::

    description, rows → machine → leader → running → base, calls … → editing → schema, attributes …
        → indexing → tracking → encoding
"""
