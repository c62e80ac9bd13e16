"""A cluster's first membership (:mod:`.bootstrap`), its changes (:mod:`.changes`), and what a node records or checks
about members."""
