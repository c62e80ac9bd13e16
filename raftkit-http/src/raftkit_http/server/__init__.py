"""A node's HTTP server: accepts connections and limits them. ``access`` checks tokens, roles and host names."""
