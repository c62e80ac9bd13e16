"""Callers of the node's loop: writes, reads, sessions, locks, membership changes and the calls of peers."""
