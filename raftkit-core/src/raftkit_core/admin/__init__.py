"""Administration: the interface of cluster clients, health checks, access tokens and lock listings."""
