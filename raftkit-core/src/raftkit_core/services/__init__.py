"""Services on top of the node's loop: writes, reads, sessions, locks, membership changes and requests from peers."""
