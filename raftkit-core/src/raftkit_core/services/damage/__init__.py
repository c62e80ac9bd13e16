"""Finds damage in a node's files, and repairs it.

- ``checks.py`` reads the snapshot and the log in small steps.
- ``repair.py`` runs those checks in the background, and rebuilds what is damaged from the state in memory.
- ``file_watch.py`` notices files that vanish, and takes a node without a log out of its cluster.
- ``rejoin.py`` decides whether a node that cannot be repaired may set its data aside.
"""
