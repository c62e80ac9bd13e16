"""The handle of a node: how an application opens, calls and closes it."""
