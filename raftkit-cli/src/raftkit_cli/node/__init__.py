"""A node on this host: its settings, its process, its folders and its stopped store."""
