"""Locks, semaphores, elections and registries.

``state`` is the replicated lock table, where locks are granted. ``client`` requests and holds them in a session;
``api`` and ``blocking`` are the interfaces for applications. The leader's part is ``services/locks.py``.
"""
