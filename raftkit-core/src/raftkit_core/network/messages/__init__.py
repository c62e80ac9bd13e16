"""raftkit's peer protocol on any connection that carries whole messages. ``plugins/transport.py`` assembles it.

- ``connection``: what a transport's author supplies, and the wrapper through which raftkit uses it.
- ``protocol``: the kinds of connections, and their messages and limits.
- ``calling`` and ``accepting``: the two ends.
"""
