"""Locks, semaphores, elections and registries.

``state`` is the replicated lock table, where locks are granted. ``client`` requests and holds them in a session;
``api`` and ``blocking`` are the interfaces for applications. The leader's part is ``services/locks/service.py``.

How a lock is granted:

1. ``api.py:LockClient.lock`` makes the lock object, and ``client.py:LockKeeper`` requests the lock. All locks of a
   client share one session, and a request is a write in it. A remote client's request arrives in
   ``raftkit_http/routes/locks.py``.
2. On the leader, ``services/locks/service.py:LockService`` proposes the request as a command of the system machine.
3. On every node, ``system/machine.py:SystemMachine.apply`` adds it to the wait queue of its name.
4. ``state.py:LockTable.grant`` grants the lock to the first waiters that the capacity allows. It runs again whenever a
   lock is released or a session ends. The fencing token is a base plus the index of the entry that caused the grant.
5. ``runtime/lock_waiters.py:LockWaiters.feed`` wakes the call that waits for the grant, on whichever node the client is
   connected to.
"""
