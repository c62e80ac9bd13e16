"""Tools to inspect, verify and copy the store of a stopped node (its log, snapshots and identity record), and to
recover from a lost quorum.

The tools use only the storage interfaces, so they work with any adapter, and they lock the store while they run.

- :mod:`.store` opens a store, :mod:`.verify` reads all of it;
- :mod:`.archive` is the backup format, :mod:`.move` writes and restores backups, and moves a store to another adapter;
- :mod:`.recover` makes a new cluster from one survivor, :mod:`.seed` from a snapshot;
- :mod:`.machine` takes the snapshot of a durable state machine;
- :mod:`.addresses` sets the members' addresses, :mod:`.skip` has an entry skipped, :mod:`.scrub` removes deleted data;
- :mod:`.backup_folder` names and prunes backups;
- on a backup, :mod:`.reading` reads the data of a class, :mod:`.rewind` replays the log up to an index, and
  :mod:`.deploy` predicts a deploy.
"""
