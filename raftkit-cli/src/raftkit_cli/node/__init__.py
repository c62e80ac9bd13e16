"""A node on this host: its settings, its process, its folders, and access to its data while it is stopped."""
