"""The routes of the client API. Each is declared above its handler, with the role that it requires, and ``table`` joins
them. :mod:`raftkit_http.api.middleware` enforces the roles.

Where a request is authorised:

1. ``raftkit_http/api/middleware.py:ClientApi.guarded`` wraps every handler. It calls
   ``raftkit_http/server/access.py:Access.identify``, which checks a browser's site, the token and ``Host``.
2. ``raftkit_http/server/access.py:Caller.require`` compares the token's role with the route's.
3. For a token with prefixes, ``rights`` then checks the decoded commands and queries, and denies what it does not know.
   The owners of leases and sessions are replicated and never change, so the node that takes a request can check them. A
   new route or frame needs a row in ``tests/http/rights/test_every_route.py``.
4. A direct connection or a WebSocket outlives this check, so ``frame_server`` and ``direct`` check the token and the
   role again for each frame. A watch checks its token again while it runs, and a long poll when its wait is over
   (``tests/http/rights/test_every_wait.py``). A write that has been proposed gets its true outcome in any case.

The core does not know roles: a call on an embedded ``Raft`` may do everything. Peers authenticate with certificates in
``raftkit_http/peer/accept.py``.

A write arrives in ``write.py:propose``, or as a frame. ``frame_server.py:FrameServer`` serves each frame in a task. On
the leader, ``direct.py:DirectConnection`` serves small writes, linearizable reads and locks without one, and responds
as soon as the entry is applied or the quorum has answered.

``framed_queries`` runs the queries of a frame after one confirmation of the leadership, through
``services/classes/short_queries.py``, and declines those that need a thread. On the leader, a frame with one quick
query needs no task (``services/classes/lone_queries.py``). ``framed_pages`` gives such frames ranges and lists.
"""
