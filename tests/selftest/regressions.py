"""Random seeds whose simulations failed in the past. The test suite runs them again to catch regressions.

If the code that generates faults and operations from a seed changes, a seed may no longer reproduce its bug. So bugs
that must stay covered have a test or a mutant as well. None of these seeds has quiet periods.
"""

import msgspec


class Regression(msgspec.Struct, frozen=True):
    ring: str
    seed: int
    why: str
    profile: str = "mixed"
    seconds: float = 15.0


REGRESSIONS = (
    Regression("engine", 646, "an oracle wanted of a leader that won late what a greater one had committed"),
    Regression("engine", 1331, "an oracle took a grant for early that a leader of the same term had overtaken"),
    Regression("engine", 36000498, "an oracle forbade an older leader to overwrite a copy outside the quorum"),
    Regression("engine", 65102007, "an oracle blamed a restarted leader for the memberships of earlier terms"),
    Regression("engine", 65102524, "after an abandoned promotion, only a learner could win"),
    Regression("engine", 92483375, "the harness gave up on grants from slow disks that a node waits for"),
    Regression("runtime", 68, "a wiped voter that nobody could reach kept the others from a leader", seconds=30.0),
    Regression("runtime", 329027, "a leader that was just removed took a write and never learned of it", seconds=60.0),
    Regression("runtime", 329067, "a node was down when everybody was to hold the same", seconds=60.0),
    Regression("runtime", 37, "a crash left a snapshot ahead of its leader's vote", profile="staged", seconds=10.0),
    Regression("runtime", 43, "a build met a snapshot under installation and took it for its own", seconds=60.0),
    Regression("runtime", 49, "an oracle wanted a quorum that a lost store had been part of", seconds=10.0),
    Regression("runtime", 4, "frames that come several at a time", profile="bursts", seconds=10.0),
    Regression(
        "runtime", 7750031, "a heartbeat left a failed node when its hello was answered", "bursts", seconds=10.0
    ),
    Regression("runtime", 7752027, "a start that was called off left a node neither up nor down", seconds=10.0),
    Regression("runtime", 24, "an oracle did not know that a leader tells of an earlier term's commit", seconds=10.0),
    Regression(
        "runtime", 913087, "a copy went on without what its original had just acknowledged", "stores", seconds=10.0
    ),
    Regression(
        "runtime", 914030, "a state was compared while a durable machine took over a snapshot", "upgrades", seconds=10.0
    ),
    Regression("runtime", 41000098, "a hanging standby was promoted on an old report", "soundness", seconds=10.0),
    Regression("runtime", 1336, "a node that had begun to leave was left running", "autopilot", seconds=10.0),
    Regression("runtime", 358033, "a copy was made while its cut-off original still wrote", "stores", seconds=60.0),
    Regression(
        "runtime", 40000241, "a hanging leader left a repaired node on record as wrong", "soundness", seconds=10.0
    ),
    Regression("runtime", 520616825, "a keep-alive at a copy of the leader counted as heard", "stores", seconds=30.0),
    Regression("runtime", 26127164, "a machine that defers its syncs depended on its snapshot", "damage", seconds=30.0),
    Regression("runtime", 760889195, "a check of the quorum saw a lost log, and did not act", "damage", seconds=30.0),
    Regression("runtime", 37345616, "the others' terms stayed ahead of the restored node", "restores", seconds=30.0),
    Regression("runtime", 260842251, "an oracle wanted an alarm from a muted node", "upgrades", seconds=30.0),
    Regression("runtime", 889602980, "an oracle gave two probes with large frames too little time", seconds=30.0),
    Regression("runtime", 10055, "an oracle blamed narrow links for a transfer after earlier faults", seconds=60.0),
)
