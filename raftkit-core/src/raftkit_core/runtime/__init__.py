"""The asyncio runtime: feeds events to the engine and runs its commands.

The engine is pure, so log writes, calls to peers, timers and the state machine are driven from here. The runtime runs
in the node's event loop, and changes the engine's Raft state only through the engine's own methods.
"""
