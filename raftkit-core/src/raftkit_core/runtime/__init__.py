"""The asyncio runtime: feeds events to the engine and runs its commands.

The engine is pure, so log writes, calls to peers, timers and the state machine are driven from here. The runtime runs
in the node's event loop, and changes the engine's Raft state only through the engine's own methods. It never imports
``replicated``.

``ticker.py:Ticker`` ticks five times in a heartbeat interval, but only while a caller waits. In an idle node,
``raft_core.py:RaftCore._skip_idle_ticks`` skips to the next heartbeat, election timeout or expiry. Ticks and heartbeats
fall on multiples of their intervals, so all groups of a process wake together, and
``raftkit_http/peer/heartbeats.py:HeartbeatCombiner`` sends their heartbeats in one frame. Each heartbeat in it is
whole, so the engine cannot tell.
"""
