"""Services on top of ``RaftCore``, the node's main loop: writes, reads, sessions, locks, membership changes and
requests from peers."""
