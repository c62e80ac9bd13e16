"""What all requests of the client API share. The routes and their handlers are in :mod:`raftkit_http.routes`.

A request passes through these modules in order:

- ``groups`` selects the API of the request's Raft group.
- ``middleware`` authorises the request with :mod:`raftkit_http.server.access`, applies the limits
  (:mod:`raftkit_http.server.byte_budget`, ``result_size``) and the deadline (``timeouts``), and calls the handler.
- ``decode`` reads and checks the path, the query and the body for the handler.
- ``envelope`` encodes the result or the error, ``redact`` hides details from callers that are not admins, and
  ``deferred`` and ``sending`` encode and send large responses in steps.

``streams``, ``shared_watches`` and ``channels`` send watches. ``request_log`` counts requests, and ``reached_limits``
reports the limits that they use up. ``metrics`` collects ``/metrics``, with ``group_metrics`` and ``plugin_metrics``.
``openapi`` builds ``/openapi.json``, with ``generators``, and ``starting`` serves probes while a node starts. Nothing
here decides anything about consensus: a handler calls ``Raft``, and for what that does not offer, ``call.node``
(``node/server_access.py:NodeAccess``).
"""
