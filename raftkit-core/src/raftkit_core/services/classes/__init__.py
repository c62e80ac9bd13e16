"""The services of a replicated class. Other services know a class only as a ``ClassMachine``, and import nothing of
``replicated`` but ``replicated.schema``.

- ``reads`` builds the next four, and connects them with the node's reads.
- ``queries`` decides whether a query runs in the event loop or in a thread.
- ``short_queries`` runs the queries of one frame after one confirmation.
- ``lone_queries`` runs a single quick query without a task.
- ``watched_queries`` checks all watched queries in one task.
- ``data`` serves exports, the change feed and corrections.
- ``edits`` prepares nodes for an edit of the class.
- ``leader_runs/`` decides when the leader runs the commands.
"""
