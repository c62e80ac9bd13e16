"""Administration: the interface of cluster clients, status, health checks, access tokens, certificates, and the
caller's side of a restore.

To add an operation: ``Evict`` is the model for an operation that writes to the log, and ``TransferLeader`` for one that
does not.

1. Define the operation and its result as structs, with an explicit tag. They belong in ``types/operations.py`` if
   clients use them too.
2. Write a service in a module of ``services/`` that registers the handler with ``requests/host.py:ServiceHost.handle``,
   and says whether the operation is safe to send twice. An older leader responds with ``BadRequest``, which the caller
   must be able to understand. It ignores a further field of a known operation, so a request that it must not misread
   needs a new tag.
3. Build the service in ``node/services.py:build_services``. Now ``Raft.call`` runs the operation from any node.
4. If it changes replicated state, add a command to ``system/commands.py``. Declare that under a new level in
   ``SYSTEM_LEVELS``, and make ``system/machine.py:SystemMachine.apply`` refuse it below that level, exactly as the
   newest release does.
5. Add the method to the protocol ``client/calls.py:ClusterAdmin``. Implement it in
   ``node/cluster_admin.py:ForwardingAdmin`` for embedded nodes and in ``raftkit_http/client/base.py:HttpClusterClient``
   for clients, and add one line to ``client/blocking.py:SyncAdmin``.
6. Add the body to ``raftkit_http/protocol/cluster_schema.py``, and the handler with its route to
   ``raftkit_http/routes/cluster.py``. The role ``admin`` also puts it into the audit log.
7. The command line calls ``admin/client.py:ClusterClient``, which plugins implement too. So a new method there needs a
   default body. Add the subcommand in ``raftkit_cli/subcommands/``, and list a new top-level one in
   ``raftkit_cli/main.py``.
8. Test it in ``tests/core/services/`` and ``tests/http/client_api/test_one_interface.py``, and show the route in
   the manual.
"""
