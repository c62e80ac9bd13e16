"""Plays scenarios on a ``Simulation`` of whole nodes. Begin at :mod:`.run`; the other modules are its workloads."""
