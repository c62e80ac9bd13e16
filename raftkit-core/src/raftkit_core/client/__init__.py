"""The calls that an embedded node and a remote client share, asynchronous and blocking."""
