"""The system machine: state that every cluster replicates beside the application's, and the feature versions of
both."""
