"""Autopilot: the leader keeps the wanted number of voters, using nodes that announce themselves.

On a node with ``join``, :mod:`.announcer` finds the leader and announces the node. On the leader, :mod:`.admission`
checks the announcements, :mod:`.health` observes the members, :mod:`.planner` chooses the next step from both, and
:mod:`.driver` takes it. :mod:`.policy` reads and writes the replicated policy, and :mod:`.report` builds the status.
"""
