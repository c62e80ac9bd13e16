"""Services on top of ``RaftCore``, the node's main loop: writes, reads, sessions, locks, membership changes and
requests from peers.

The modules form layers, which an import contract in ``pyproject.toml`` checks. No module imports from a layer above its
own. Features stand above the host, and those of one layer do not import each other:

1. ``status``, ``preference``
2. ``autopilot``, ``timers``, ``local_locks``
3. ``classes``
4. ``divergence``, ``locks``, ``priorities``
5. ``leader_faults``
6. ``membership``, ``level_raising``, ``space``, ``leases``, ``client_address``, ``leader_link``

The host and its parts follow. Here, the modules of one layer may import each other:

7. ``host``, ``leadership``, ``jobs``
8. ``writes``, ``reads``, ``sessions``, ``forwarding``, ``queries``, ``query_watch``, ``watch_resume``,
   ``cluster_time``, ``operation_fields``
9. ``peer_rpc``, ``skips``, ``store_identity``, ``moved_cluster``, ``controls``
"""
