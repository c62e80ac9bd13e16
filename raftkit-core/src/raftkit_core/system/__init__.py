"""The system machine: state that every cluster replicates beside the application's, and the levels of both."""
