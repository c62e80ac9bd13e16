"""Services on top of ``RaftCore``, the node's main loop: writes, reads, sessions, locks, membership changes and
requests from peers.

The modules form layers, which an import contract in ``pyproject.toml`` checks. No module imports from a layer above its
own. Features stand above the host, and those of one layer do not import each other:

1. ``status``, ``preference``
2. ``autopilot``, ``timers``, ``local_locks``
3. ``classes``
4. ``divergence``, ``locks``, ``priorities``
5. ``leader_faults``, ``damage``
6. ``membership``, ``level_raising``, ``space``, ``leases``, ``client_address``, ``leader_link``, ``founders``

The host and its parts follow. Here, the modules of one layer may import each other:

7. ``host``, ``leadership``, ``jobs``
8. ``writes``, ``reads``, ``sessions``, ``forwarding``, ``queries``, ``query_watch``, ``watch_resume``,
   ``cluster_time``, ``operation_fields``
9. ``peer_rpc``, ``skips``, ``store_identity``, ``moved_cluster``, ``controls``, ``seeds``

``jobs.py:Jobs`` owns the jobs that services register with ``host.py:ServiceHost``. A job that fails stops the node,
apart from an application's job for the leader, and a shutdown waits for a job only for a bounded time. An application's
job for the leader runs only within the leader lease. raftkit's own jobs act through the log, so they run for as long as
the node leads. A task that starts on demand belongs to the object that starts it, as in
``services/classes/watched_queries.py`` and ``services/divergence/confirmation.py``.

Leases and timers use nothing but the host, apart from the guard of the timers. The other services also take a view of
the loop, the narrowest protocol in ``runtime/views.py`` that serves them. A view has the engine only as the read-only
``runtime/engine_view.py:EngineView``. To change it, a service queues an event:
``core.call(core.event(Engine.handle_elect))``. Services register callbacks through methods such as
``runtime/raft_core.py:RaftCore.watch_results``, and assign no attribute of the loop. Only ``peer_rpc`` may import
``RaftCore``.

``runtime/leading.py:Leading`` is the only rule for "this node leads and is ready", and for the time from which the
silence of a client or a member counts. Sessions, leases, timers, autopilot and the comparison of states share it.
"""
