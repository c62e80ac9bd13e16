"""The transport between nodes: connections in both directions, and snapshot transfers. Of the core it imports only
public names."""
