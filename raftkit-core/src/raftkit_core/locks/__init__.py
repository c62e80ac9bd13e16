"""Locks, semaphores, elections and registries.

``state`` grants them, on every node alike. ``client`` requests and holds them in a session; ``api`` and ``blocking``
are the calls of applications. The leader's part is ``services/locks.py``.
"""
