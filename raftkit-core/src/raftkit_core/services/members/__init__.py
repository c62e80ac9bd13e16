"""A cluster's first membership (:mod:`.bootstrap`), its changes (:mod:`.changes`), the wait for them after a restore
(:mod:`.after_restore`), and what a node records or checks about members."""
