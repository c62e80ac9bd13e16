"""Changes of the membership (:mod:`.changes`), and what a node records or checks about members."""
