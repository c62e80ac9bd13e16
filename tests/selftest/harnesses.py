"""A common interface for the two simulators ("harnesses"): one of bare Raft engines, and one of whole nodes.

The module also lists the events that must occur in a series of simulations for it to count as thorough.
"""

from collections.abc import Callable, Set
from typing import Any, Protocol

import msgspec

from raftkit_core.testing.simulation import runtime_scenario
from selftest.engines import run as engine_run
from selftest.engines import scenario as engine_scenario
from selftest.nodes import run as runtime_run
from selftest.report import SeedReport


class Plan(Protocol):
    def __call__(self, seed: int, profile: str = "mixed", *, seconds: float = 10.0) -> Any: ...


class Harness:
    """One simulator. ``plan`` generates a scenario (timed faults and operations) from a seed, and ``run`` plays it.

    ``seconds`` is the default length of a scenario. If at least ``judged_from`` seeds are run, each of the
    ``important`` events must occur at least once.
    """

    def __init__(
        self,
        name: str,
        plan: Plan,
        run: Callable[[Any], SeedReport],
        scenario: type[msgspec.Struct],
        profiles: tuple[str, ...],
        seconds: float,
        judged_from: int,
        important: tuple[str, ...],
    ) -> None:
        self.name = name
        self.plan = plan
        self.run = run
        self.scenario = scenario
        self.profiles = profiles
        self.seconds = seconds
        self.judged_from = judged_from
        self.important = important

    def missing(self, coverage: dict[str, int], profiles: Set[str] = frozenset()) -> list[str]:
        """Return the important events that never occurred in a series of simulations.

        ``coverage`` counts the events that did occur. Which events are important depends on ``profiles``, the fault
        mixes that were run.
        """
        important = _IMPORTANT_IN_PROFILE.get(frozenset(profiles), self.important)
        return [name for name in important if not coverage.get(name)]


_IMPORTANT_IN_THE_ENGINE_HARNESS = (
    "election won",
    "election timed out",
    "campaign of a learner",
    "two leaders at a time",
    "leader stepped down",
    "leader removed",
    "vote refused by lease",
    "vote refused by log",
    "vote refused by vote",
    "pre-vote refused by lease",
    "pre-vote refused by log",
    "truncation",
    "membership reverted",
    "joint entered",
    "uniform membership applied",
    "log conflict",
    "higher vote",
    "answered busy",
    "answer lost after a durable write",
    "answer after its caller gave up",
    "flush reported late",
    "crash of the leader",
    "crash lost unflushed writes",
    "snapshot built",
    "snapshot installed",
    "snapshot over a shorter log",
    "snapshot over a conflicting tail",
    "purge",
    "purge of everything",
    "hand-over asked for",
    "read confirmed",
    "read round asks only some of 5 voters",
    "read by lease",
    "read refused",
    "pause",
    "partition",
    "one-way cut",
    "recovered: all",
    "recovered: core_dead",
    "recovered: core_mute",
    "recovered: core_deaf",
)
_IMPORTANT_IN_THE_RUNTIME_HARNESS = (
    "election.won",
    "election.asked",
    "election.transfer",
    "prevote.asked",
    "vote.granted",
    "vote.rejected_by_lease",
    "vote.rejected_by_log",
    "vote.rejected_by_vote",
    "append.conflict",
    "append.highervote",
    "log.truncated",
    "log.purged",
    "log.purged_to_the_tip",
    "disk.unsynced_lost",
    "fatal.StorageError",
    "fatal.StorageFull",
    "membership.joint",
    "membership.joint_left",
    "members.added",
    "members.promoted",
    "members.removed",
    "members.swapped",
    "snapshot.sent",
    "snapshot.installed",
    "snapshot.beyond_the_log",
    "net.answer_lost",
    "net.answer_cut",
    "net.lost",
    "net.cut",
    "net.duplicate",
    "net.reorder",
    "net.corrupt",
    "net.held",
    "net.reset",
    "client.ok",
    "client.unknown",
    "client.not_applied",
    "forward.write_batch",
    "forward.more_outcomes",
    "session.ok",
    "session.retried",
    "session.duplicate",
    "session.expired",
    "session.forged",
    "session.abandoned_late",
    "healed",
    "action.crash",
    "action.power_loss",
    "action.pause",
    "action.partition",
    "action.hang_disk",
    "action.set_wall",
)
"""Events that a series of whole-node simulations must cover.

In 60 seeds of one simulated minute each, every one of them occurs more than fifty times.
"""
_IMPORTANT_WITH_LOCKS = (
    "place.granted_at_once",
    "place.waits",
    "lock.counted",
    "session.evicted",
    "action.transfer",
    "lock.lock_lost",
    "lock.wait_timeout",
    "election.won",
    "snapshot.installed",
    "action.crash",
    "action.pause",
    "action.partition",
    "healed",
)
"""Events that simulations with the fault mix ``locks`` must cover.

The general list does not fit, because this mix has no disk faults and no membership changes.
"""
_IMPORTANT_WITH_REJOINS = (
    "members.rejoined",
    "missed_rejoin.none",
    "missed_rejoin.old",
    "missed_rejoin.copy",
    "missed_rejoin.elected",
    "snapshot.installed",
    "healed",
)
_IMPORTANT_WITH_TIMERS = (
    "timer.fired",
    "timer.cancelled",
    "timer.replaced",
    "time.read",
    "time.current",
    "election.won",
    "snapshot.installed",
    "action.crash",
    "action.power_loss",
    "healed",
)
_IMPORTANT_WITH_LEASES = (
    "lease.kept",
    "lease.expired",
    "lease.revoked",
    "lease.not_found",
    "if.then",
    "if.otherwise",
    "keys.refused",
    "range.read",
    "watch.changes",
    "election.won",
    "snapshot.installed",
    "action.crash",
    "healed",
)
_IMPORTANT_WITH_AUTOPILOT = (
    *(
        f"autopilot.{step}"
        for step in ("add", "update", "rebind", "forget", "swap", "refill", "grow", "shrink", "drop")
    ),
    "autopilot.off",
    "autopilot.goal",
    "action.leave",
    "action.flap_node",
    "action.hang_disk",
    "action.partition",
    "election.won",
    "snapshot.installed",
    "healed",
)
_IMPORTANT_WITH_SOUNDNESS = (
    "action.fill_disk",
    "action.hang_disk",
    "action.hang_machine",
    "action.misconfigure",
    "action.tamper",
    "autopilot.rebind",
    "autopilot.swap",
    "snapshot.installed",
    "soundness.found_wrong",
    "soundness.recorded",
    "soundness.cleared",
    "soundness.promoted",
)
_IMPORTANT_WITH_POWER_CUTS = (
    "action.crash",
    "action.power_loss",
    "action.purge",
    "disk.unsynced_lost",
    "log.purged_to_the_tip",
    "session.duplicate",
    "snapshot.installed",
    "healed",
)
_IMPORTANT_WITH_DAMAGE = (
    *(
        f"damage.{fault}_{part}_{node}"
        for fault in ("flip_bit", "lose_file")
        for part in ("log", "snapshot")
        for node in ("running", "stopped")
    ),
    "damage.lose_log",
    "damage.sender",
    "damage.during_rejoin",
    "damage.other_error",
    "damage.several",
    "damage.healthy",
    "repair.log",
    "repair.snapshot",
    "rejoin.at_start",
    "rejoin.running",
    "rejoin.by_operator",
    "rejoin.refused_beside_another",
    "rejoin.demotion_refused",
    "rejoin.bootstrap_refused",
    "rejoin.refused_quorum",
    "autopilot.rebind",
    "action.crash",
    "action.partition",
    "snapshot.installed",
    "healed",
)
_IMPORTANT_IN_PROFILE: dict[frozenset[str], tuple[str, ...]] = {
    frozenset({"locks"}): _IMPORTANT_WITH_LOCKS,
    frozenset({"rejoins"}): _IMPORTANT_WITH_REJOINS,
    frozenset({"timers"}): _IMPORTANT_WITH_TIMERS,
    frozenset({"leases"}): _IMPORTANT_WITH_LEASES,
    frozenset({"autopilot"}): _IMPORTANT_WITH_AUTOPILOT,
    frozenset({"soundness"}): _IMPORTANT_WITH_SOUNDNESS,
    frozenset({"power"}): _IMPORTANT_WITH_POWER_CUTS,
    frozenset({"damage"}): _IMPORTANT_WITH_DAMAGE,
    frozenset({"lasting"}): tuple(f"lasting.{kind}" for kind in runtime_scenario.LASTING_FAULTS),
}
HARNESSES: dict[str, Harness] = {
    "engine": Harness(
        "engine",
        engine_scenario.plan,
        engine_run.run,
        engine_scenario.EngineScenario,
        engine_scenario.ENGINE_PROFILES,
        15.0,
        100,
        _IMPORTANT_IN_THE_ENGINE_HARNESS,
    ),
    "runtime": Harness(
        "runtime",
        runtime_scenario.plan,
        runtime_run.run,
        runtime_scenario.RuntimeScenario,
        runtime_scenario.PROFILES,
        10.0,
        60,
        _IMPORTANT_IN_THE_RUNTIME_HARNESS,
    ),
}
