"""The way of a request between its caller and the loop: writes, reads, sessions, forwarding, and the calls of peers.

Every request takes this way, whichever feature it belongs to. The modules form layers, and none imports from a layer
above its own:

1. ``host``, ``jobs``, ``leadership``: what the features in ``services/`` and the services of plugins build on
2. ``retried_writes``
3. ``writes``, ``envelopes``, ``reads``, ``sessions``, ``forwarding``, ``query_watch``, ``watch_resume``,
   ``cluster_time``, ``operation_fields``
4. ``batch_outcomes``, ``forward_window``, ``keep_alives``, ``query_queue``
5. ``forward_batches``, ``queries``
6. ``peer_rpc``, ``skips``, ``store_identity``, ``moved_cluster``, ``controls``, ``seeds``

``jobs.py:Jobs`` owns the jobs that services register with ``host.py:ServiceHost``. A job that fails stops the node,
apart from an application's job for the leader, and a shutdown waits for a job only for a bounded time. An application's
job for the leader runs only within the leader lease. raftkit's own jobs act through the log, so they run for as long as
the node leads.

Code here and in ``services/`` takes a view of the loop, the narrowest protocol in ``runtime/views.py`` that serves it.
A view has the engine only as the read-only ``runtime/engine_view.py:EngineView``. To change it, queue an event:
``core.call(core.event(Engine.handle_elect))``. Register callbacks through methods such as
``runtime/raft_core.py:RaftCore.watch_results``, and assign no attribute of the loop. Only ``peer_rpc`` may import
``RaftCore``.
"""
