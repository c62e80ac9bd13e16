"""The ``raftkit`` command: run, operate and test Raft clusters.

``main`` has the list of commands and the error handling, ``verbs/`` one module per command, imported when it is used,
``cluster/`` node processes on this machine. Raft itself is in ``raftkit_core``; adapters are found through hooks.
"""

from raftkit_cli._moved import MOVED
from raftkit_core.util.moved import keep_importable

keep_importable(MOVED)
