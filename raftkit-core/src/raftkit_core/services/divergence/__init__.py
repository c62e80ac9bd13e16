"""Notices when the state of a node differs from that of the others, or from its own past.

``comparison`` runs on the leader, collects a report from each node's ``member``, and decides with ``verdicts`` which
nodes differ. ``confirmation`` delays the error of a refused command if a fault of one node may have caused it. None of
them writes to the log.
"""
