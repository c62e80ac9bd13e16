"""Replaces the state of a running cluster with a backup."""
