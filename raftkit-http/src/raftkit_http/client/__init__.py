"""The client library: ``Client`` is in ``pipelined``, ``SyncClient`` in ``blocking``, and their calls in ``base``."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # at run time, ``_moved.py`` gives this package the names of ``base``
    from raftkit_http.client.base import HttpClusterClient as HttpClusterClient
