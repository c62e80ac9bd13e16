"""Administration: the interface of cluster clients, status, health checks, access tokens, certificates, and the
caller's side of a restore."""
