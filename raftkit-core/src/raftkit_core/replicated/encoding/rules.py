"""The four generations of rules. Logs and snapshots of each must still be read, so none of them may change."""

from enum import IntEnum


class Rules(IntEnum):
    """The rules under which a replicated class runs. Each generation keeps what the one before it has added.

    ============= ======================= ======================================================================
    generation    applies                 what it adds
    ============= ======================= ======================================================================
    LEGACY        below system level 4    The behaviour of releases up to 0.1.13, with their faults.
    TRANSACTIONAL from system level 4     A commit keeps only what survives encoding. Hashes, timers and ids.
    EXACT         from system level 5     Values have the ``stored_form``, and validators cannot change or refuse
                                          them. A snapshot has its hash and its layout.
    ON_LEADER     with run_on="leader",   The log has effects in place of calls. Committed records are *bare*:
                  from the class's level  they are made without their code, so they have only their fields.
                  ``since`` on            The copies that methods get are complete.
    ============= ======================= ======================================================================
    """

    LEGACY = 1
    TRANSACTIONAL = 2
    EXACT = 3
    ON_LEADER = 4
