"""The key-value machine ``kv/1``: its rules, its formats, watches, and the implementation in memory."""
