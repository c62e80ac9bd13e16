"""Checks and scaffolds plugins."""
