"""What raftkit is compared with, and the native client that drives it."""
