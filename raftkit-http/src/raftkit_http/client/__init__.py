"""The client library: ``Client`` is in ``pipelined``, ``SyncClient`` in ``blocking``, and the methods that they share
are in ``base``."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # at run time, ``_moved.py`` forwards these names to ``base``
    from raftkit_http.client.base import HttpClusterClient as HttpClusterClient
