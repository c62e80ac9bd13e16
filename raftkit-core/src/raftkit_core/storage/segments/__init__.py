"""``segments:FOLDER``: a durable log without dependencies. ``log_storage`` is the adapter, ``store`` does its work, and
``records`` and ``manifest`` define the format."""
