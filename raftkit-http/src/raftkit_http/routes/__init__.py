"""The routes of the client API. Each is declared above its handler, with the role that it requires, and ``table`` joins
them. :mod:`raftkit_http.api.middleware` enforces the roles."""
