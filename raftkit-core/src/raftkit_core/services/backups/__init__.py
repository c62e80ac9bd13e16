"""The backups that a node saves by itself: regularly (:mod:`.regular`), and before an upgrade that cannot be undone
(:mod:`.before_upgrade`). Both write through :mod:`.saver`.

The folder may be a network share that hangs. So it is used only in threads of a pool of their own, and every wait for
it ends.
"""
