"""Detects when a node's state machine differs from those of the other nodes, or from its own state before a restart.

``comparison`` runs on the leader, collects a report from each node's ``member``, and decides with ``verdicts`` which
nodes differ. ``initial_state`` records the digest before the first entry. ``confirmation`` delays the error of a
refused command if a fault of one node may have caused it. The log gets an entry only when a majority finds a member
wrong, or right again.

The leader compares the digests of the states, and the system machine's hash of the outcomes of all entries
(``system/outcomes.py``). It does so outside the log, so an idle cluster writes nothing. Each node also compares its
replay with the outcomes that it recorded before the restart (``runtime/replay_check.py``).
"""
