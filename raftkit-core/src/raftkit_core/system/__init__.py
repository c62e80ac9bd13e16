"""The system machine: raftkit's own state machine, which every cluster runs beside the application's. It replicates
client sessions, locks, and the feature versions of both state machines."""
