"""The cases. Each answers questions of users, and returns its rows."""
