"""Tools to inspect, verify and copy the store of a stopped node (its log, snapshots and identity record), and to
recover from a lost quorum.

The tools use only the storage interfaces, so they work with any adapter, and they lock the store while they run.

- :mod:`.store` opens a store, :mod:`.verify` reads all of it;
- :mod:`.archive` is the backup format, :mod:`.move` writes and restores backups, and moves a store to another adapter;
- :mod:`.recover` makes a new cluster from one survivor, :mod:`.seed` from a snapshot.
"""
