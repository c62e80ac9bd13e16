"""``segments:FOLDER``: a durable log without dependencies. ``log_storage`` is the adapter, ``store`` does its work, and
``records`` and ``manifest`` define the format. ``files`` prepares and deletes segments, ``synced_end`` notes how much
is synced, and ``markers`` keeps a node from starting with an empty log by mistake.

The folder has the segments (``00000001.seg`` and so on), the ``manifest`` with the node's identity and the segments
that must exist, and ``manifest.lock``. The oldest segment stays until all its entries are purged. Opening needs no free
space, and neither does a purge whose record fits into the active segment.

A disk must write a sector whole or not at all, in any order. One that garbles a sector in a power loss makes the node
refuse to start.
"""
