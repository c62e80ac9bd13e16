"""Serves locks, to clients (:mod:`.service`) and to the program that runs this node (:mod:`.local`)."""
