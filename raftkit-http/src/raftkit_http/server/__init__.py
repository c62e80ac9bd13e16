"""The listener of a node: it accepts connections, limits them, and decides who may do what (``access``)."""
