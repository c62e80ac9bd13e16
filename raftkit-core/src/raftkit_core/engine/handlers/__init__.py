"""The Raft algorithm, split into one handler for each topic so that each can be read alone.

All handlers of an engine share one :class:`..parts.EngineParts`. They act only by changing state and emitting commands,
never by doing IO.
"""
