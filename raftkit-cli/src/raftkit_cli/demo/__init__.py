"""``raftkit demo``: starts real nodes, kills the leader, and checks that no acknowledged write is missing."""
