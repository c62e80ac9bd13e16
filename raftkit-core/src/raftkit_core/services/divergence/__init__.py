"""Notices when the state of a node differs from that of the others, or from its own past.

``comparison`` runs on the leader, asks each ``member``, and draws conclusions by ``verdicts``. ``confirmation`` holds
back refusals that may be local. None of them writes to the log.
"""
