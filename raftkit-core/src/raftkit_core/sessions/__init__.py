"""Client sessions, which make a retried write take effect once.

``state`` is the replicated part and ``client`` the caller's. The leader opens and renews sessions in
``services/sessions.py``, and expires them in ``runtime/session_expiry.py``.
"""
