"""Tells code that a command calls whether its behaviour is a part of what stored logs mean."""

from contextvars import ContextVar

runs_on_every_node = ContextVar("runs_on_every_node", default=False)
"""Whether a command of a class runs that other nodes run too. It must do and refuse what their release does."""
