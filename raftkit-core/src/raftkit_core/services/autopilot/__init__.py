"""Autopilot: the leader keeps the wanted number of voters, using nodes that announce themselves.

How a node joins:

1. On a node with ``join``, ``announcer.py:Announcer.run`` finds the leader through the seed addresses, and announces
   the node.
2. On the leader, ``admission.py:Admission.receive`` checks the announcement and calls the node back.
3. ``planner.py:plan`` chooses the next change from the policy, the membership and what ``health`` has observed.
4. ``driver.py:Autopilot.act`` confirms contact with the voters, and proposes that change if nothing has changed
   meanwhile.

``policy`` reads and writes the replicated policy, and ``report`` builds the status. ``preference`` moves the
leadership to the voter with the highest priority.
"""
