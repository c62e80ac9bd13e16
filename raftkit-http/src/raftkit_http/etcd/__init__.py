"""The etcd gateway: serves etcd's v3 JSON API on the machine ``kv/1``, if the network URL has ``etcd_api=true``.

The gateway only translates. The rules for keys, leases and transactions are those of the core, and every request passes
through the same middleware as a request of the native API.

- ``routes`` lists what is served, and which role it needs.
- ``requests`` decodes request bodies, ``responses`` encodes results, and ``failures`` encodes errors.
- ``keys``, ``compaction``, ``leases``, ``watch``, ``cluster`` and ``auth`` have the handlers; ``writing`` proposes
  their commands, and ``contact`` serves clients that ask for a leader.
"""
