"""The Raft algorithm as a pure function: ``(state, event, now) → commands``. No clock, randomness, IO or tasks.

The algorithm is kept apart from its I/O so that tests and the simulator can replay any order of events exactly.

::

    clients   peers              Engine                     runtime
       |        |                  |                           |
       |--------+-- handle_* ----->|                           |
       |                           |--- commands ------------->|  log:       SaveVote, Append, Delete…, Purge
       |                           |                           |  network:   SendVote, Replicate, SendHeartbeat…
       |                           |                           |  machine:   Commit, BuildSnapshot, InstallSnapshot
       |                           |<-- on_log_flushed --------|  replies:   Respond, parked until `when` is flushed
       |                           |<-- on_replication_… ------|
       |                           |<-- on_applied ------------|

Events enter through ``handle_*`` and ``on_*``; the only output is commands. The runtime reads engine state through
properties and never writes it. Each command's ``when`` names the log write that must be durable before it runs.
"""
