"""Client sessions, which make a retried write take effect once.

The module ``state`` is the replicated session table, and ``client`` is the caller's side of a session. The leader opens
and renews sessions in ``services/sessions.py``, and expires them in ``runtime/session_expiry.py``.
"""
