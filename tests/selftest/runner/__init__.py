"""The command line: runs seeded simulations in parallel processes, and shrinks failing ones to short tests."""
