"""Services on top of ``RaftCore``, the node's main loop: writes, reads, sessions, locks, membership changes and
requests from peers.

The modules form layers, which an import contract in ``pyproject.toml`` checks. No module imports from a layer above its
own. Features stand above the host, and those of one layer do not import each other:

1. ``status``, ``preference``
2. ``autopilot``, ``edits``, ``timers``, ``local_locks``
3. ``divergence``, ``leader_runs``, ``locks``, ``priorities``
4. ``leader_faults``
5. ``membership``, ``level_raising``, ``space``, ``leases``, ``data``, ``client_address``, ``leader_link``

The host and its parts follow. Here, the modules of one layer may import each other:

6. ``host``, ``leadership``, ``jobs``
7. ``writes``, ``reads``, ``sessions``, ``forwarding``, ``queries``, ``query_watch``, ``watched_queries``,
   ``watch_resume``, ``cluster_time``, ``operation_fields``
8. ``peer_rpc``, ``skips``, ``store_identity``, ``moved_cluster``, ``controls``
"""
