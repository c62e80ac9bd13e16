"""Work on a running cluster through its clients."""
