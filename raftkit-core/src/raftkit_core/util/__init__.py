"""Helpers that know nothing about Raft: files, threads, timeouts and cancellation."""
