"""Plays scenarios on bare Raft engines, without an event loop. Begin at :mod:`.run`."""
