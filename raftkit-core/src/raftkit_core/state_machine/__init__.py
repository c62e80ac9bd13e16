"""The state machine interface, feature levels, and a base class for simple state machines."""
