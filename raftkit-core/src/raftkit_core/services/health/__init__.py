"""Watches this node's disk and its leader, and reports incidents."""
