"""The routes of the client API. ``data_routes`` and ``cluster_routes`` list each route with its required role and its
handler, ``table`` joins them, and the other modules hold the handlers. :mod:`raftkit_http.api.middleware` enforces the
roles."""
