"""The transport between nodes: connections in both directions, and snapshot transfers."""
