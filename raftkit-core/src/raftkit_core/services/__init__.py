"""The built-in features. Each registers its operations and jobs with ``requests/host.py:ServiceHost``, as the service
of a plugin does. ``node/services.py:build_services`` builds them.

They form layers. None imports from a layer above its own, or from another feature of its layer:

1. ``status``
2. ``autopilot``, ``classes``, ``restore``
3. ``backups``, ``divergence``, ``leases``, ``locks``
4. ``members``
5. ``damage``
6. ``health``, ``level_raising``

``leases/service.py`` and ``classes/timers.py`` use nothing but the host, apart from the guard of the timers. The others
also take a view of the loop, as ``requests/`` describes. A task that starts on demand belongs to the object that starts
it, as in ``classes/watched_queries.py`` and ``divergence/confirmation.py``.

``runtime/leading.py:Leading`` is the only rule for "this node leads and is ready", and for the time from which the
silence of a client or a member counts. Sessions, leases, timers, autopilot and the comparison of states share it.
"""
