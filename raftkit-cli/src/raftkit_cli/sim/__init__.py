"""``raftkit sim``: runs seeded cluster simulations in parallel processes, and shrinks failing ones to short tests."""
