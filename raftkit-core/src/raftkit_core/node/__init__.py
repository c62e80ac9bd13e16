"""The handle of a node: how an application opens, calls and closes it.

At the start, ``open.py:open_raft`` turns URLs into the adapters of a ``start_line.py:StartLine``, which ``acts.py``
also uses in place of a start. ``parts.py:assemble`` connects the parts.
``runtime/recovery.py:recover`` reconciles the log, the snapshot and the state machine. Services register their
operations before the node serves peers, and their jobs begin after the loop. ``services.py:close_node`` shuts
everything down.

Several groups at one address share a transport (``network/shared.py``), and blocking ones also a thread (``threads``).
``raftkit_http/api/groups.py:GroupApis`` alone decides which group a client's request reaches. Log messages get the
group's name from a context variable in ``util/groups.py``, which a node's tasks inherit.
"""
