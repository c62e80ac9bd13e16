"""Generates scenarios (timed faults and client operations) for simulated Raft engines from a random seed."""

import random
from typing import Any

import msgspec

from raftkit_core.testing.simulation.quiet_periods import with_quiet_periods
from raftkit_core.testing.simulation.script import (
    LEADER,
    EngineAction,
    EngineActionKind,
    Faults,
    Scenario,
    number_of,
    zero_or,
)
from selftest.engines.scenes import faults_of, staged


class EngineScenario(Scenario, frozen=True, kw_only=True):
    """The plan for one simulation of Raft engines: its timed actions, fault rates and node settings."""

    actions: list[EngineAction]
    seconds: float = 15.0
    faults: Faults = Faults()
    single_term: bool = False
    pre_vote: bool = True
    clock_drift: float = 0.0
    """The largest fraction by which a node's clock runs fast or slow (0.01 is 1 %)."""
    clock_extremes: bool = False
    """If true, every clock has the largest drift, either fast or slow."""
    in_step: bool = False
    """If true, all nodes tick at the same moment."""
    logs_to_keep: int = 4
    snapshot_every: int = 25
    purge_at_end: bool = False
    """If true, the last leader purges its whole log before the recovery. It must still catch its followers up."""


_ENGINE_RATES: dict[str, dict[str, float]] = {
    # How often each action happens per second on each node. Actions that go to the leader count for the whole cluster.
    "mild": {
        "write": 6.0, "read": 0.5, "lease_read": 0.5, "change": 0.15, "transfer": 0.1, "elect": 0.02, "snapshot": 0.02,
        "purge": 0.02, "crash": 0.1, "pause": 0.03, "cut": 0.06, "mute": 0.02, "deafen": 0.02, "part": 0.05,
    },
    "harsh": {
        "write": 6.0, "read": 1.0, "lease_read": 1.0, "change": 1.0, "transfer": 0.4, "elect": 0.1, "snapshot": 0.1,
        "purge": 0.1, "crash": 0.4, "pause": 0.1, "cut": 0.15, "mute": 0.1, "deafen": 0.1, "part": 0.15,
    },
    "lag": {
        "write": 8.0, "read": 0.3, "lease_read": 0.3, "change": 0.1, "transfer": 0.2, "elect": 0.05, "snapshot": 0.3,
        "purge": 0.3, "crash": 0.3, "pause": 0.1, "cut": 0.4, "mute": 0.05, "deafen": 0.1, "part": 0.1,
    },
    "members": {
        "write": 3.0, "read": 0.3, "lease_read": 0.3, "change": 4.0, "transfer": 0.3, "elect": 0.1, "snapshot": 0.1,
        "purge": 0.1, "crash": 0.3, "pause": 0.05, "cut": 0.2, "mute": 0.05, "deafen": 0.05, "part": 0.2,
    },
    "quiet": {
        "write": 0.3, "read": 1.0, "lease_read": 4.0, "change": 0.05, "transfer": 0.3, "elect": 0.2, "snapshot": 0.02,
        "purge": 0.02, "crash": 0.5, "pause": 0.15, "cut": 0.4, "mute": 0.3, "deafen": 0.3, "part": 0.2,
    },
    "storm": {
        "write": 1.5, "read": 1.0, "lease_read": 0.5, "change": 0.3, "transfer": 0.5, "elect": 0.8, "snapshot": 0.05,
        "purge": 0.05, "crash": 0.4, "pause": 0.15, "cut": 0.3, "mute": 0.3, "deafen": 0.3, "part": 0.5,
    },
}  # fmt: skip
_FAULTS = {
    "mild": Faults(),
    "harsh": Faults(loss=0.15, repeat=0.15, delay=0.12, disk_delay=0.15, late_flush=0.05, machine_delay=0.6),
    "lag": Faults(loss=0.05, repeat=0.1, machine_delay=3.0, disk_delay=0.1),
    "members": Faults(),
    "quiet": Faults(loss=0.1, repeat=0.1, delay=0.25, late_answer=0.05),
    "storm": Faults(loss=0.15, repeat=0.3, delay=0.3, disk_delay=0.05, late_answer=0.05, machine_delay=0.3),
}
_LASTING = ("sends_no_large_frames", "election_on_slow_disks", "election_with_a_slow_disk", "slow_followers")
_OF_THE_LEADER = {"write", "read", "lease_read", "change", "transfer"}
ENGINE_PROFILES = ("mild", "harsh", "swarm", "storm", "lag", "members", "quiet", "staged", "mixed")
"""The names of the fault mixes from which a scenario can be generated.

``staged`` plays hand-picked fault sequences (scenes.py). The other profiles draw faults at random: ``lag`` has
nodes that fall behind and slow state machines, ``quiet`` has many lease reads and few writes, ``storm`` has many
elections. ``swarm`` omits half of the kinds of faults and draws the rates of the rest. ``mixed`` picks one of the other
profiles by the seed.
"""
_ENGINE_ROTATION = (
    "staged", "harsh", "staged", "lag", "staged", "storm", "staged", "members",
    "staged", "quiet", "staged", "swarm", "staged", "swarm", "staged", "mild",
)  # fmt: skip


def plan(seed: int, profile: str = "mixed", *, seconds: float = 15.0) -> EngineScenario:
    """Generate the timed actions and the settings for ``seed``.

    The cluster has one to five voters. Sometimes it has a spare node that is not a member yet, and sometimes it allows
    only one leader per term.
    """
    draw = random.Random(f"plan {profile} {seed}")
    kind = _ENGINE_ROTATION[seed % len(_ENGINE_ROTATION)] if profile == "mixed" else profile
    rates: dict[str, float] = {}
    if kind == "swarm":
        rates, faults = _swarm(draw)
    elif kind == "staged":
        faults = faults_of(draw)
    else:
        rates, faults = _ENGINE_RATES[kind], _FAULTS[kind]
        if kind == "quiet" and draw.random() < 0.5:
            faults = msgspec.structs.replace(faults, delay=0.005)
    voters, spares = draw.choice((1, 2, 3, 3, 3, 3, 4, 4, 5, 5, 5)), draw.randint(0, 1)
    if kind == "staged":
        voters = draw.choice((2, 3, 3, 3, 4, 5, 5, 5))
    ids = [f"n{number}" for number in range(1, voters + spares + 1)]
    actions = [
        _action(draw, name, ids, seconds)  # type: ignore[arg-type]
        for name, rate in rates.items()
        for _ in range(number_of(draw, rate * seconds * (1 if name in _OF_THE_LEADER else len(ids))))
    ]
    if kind == "staged":
        actions = staged(draw, ids, seconds)
    actions.sort(key=lambda action: action.at_s)
    actions, seconds, _ = with_quiet_periods(seed, actions, seconds, _OF_THE_LEADER)
    pre_vote = draw.random() < {"storm": 0.3, "staged": 0.4}.get(kind, 0.7)
    in_step = draw.random() < (0.25 if kind == "staged" else 0.35)
    endings: list[Any] = ["all", "all", "core_dead", "core_mute"]
    if pre_vote:
        # In this ending, the nodes outside one quorum can send but receive nothing. It needs pre-votes. Without them,
        # such a node with the longest log could win every vote and never learn that it has won.
        endings.append("core_deaf")
    return EngineScenario(
        seed=seed,
        voters=voters,
        spares=spares,
        actions=actions,
        seconds=seconds,
        faults=faults,
        single_term=draw.random() < (0.45 if kind == "staged" else 0.3),
        pre_vote=pre_vote,
        clock_drift=0.0 if in_step else draw.choice((0.045 if kind == "staged" else 0.0, 0.02, 0.045, 0.045)),
        ending=draw.choice(endings),
        clock_extremes=kind == "quiet" or (kind == "staged" and draw.random() < 0.8),
        in_step=in_step,
        snapshot_every=draw.choice((8, 25, 25)),
        logs_to_keep=draw.choice((0, 4, 4)),
        purge_at_end=draw.random() < 0.4,
        profile=profile,
        lasting=draw.choice(_LASTING) if pre_vote else "",
    )


def _swarm(draw: random.Random) -> tuple[dict[str, float], Faults]:
    """Omit half of the kinds of faults, and draw random rates for the rest.

    Some bugs show only if certain faults are absent, so using the same rates in every run would hide them.
    """
    rates = {}
    for name, rate in _ENGINE_RATES["harsh"].items():
        if name == "write" or draw.random() < 0.5:
            rates[name] = rate * draw.choice((0.3, 1.0, 1.0, 3.0))

    faults = Faults(
        loss=zero_or(draw, 0.05, 0.15, 0.3),
        repeat=zero_or(draw, 0.05, 0.2),
        delay=draw.choice((0.01, 0.04, 0.12, 0.3)),
        disk_delay=draw.choice((0.01, 0.05, 0.15, 0.4)),
        late_flush=zero_or(draw, 0.05, 0.2),
        late_answer=zero_or(draw, 0.02, 0.1),
        machine_delay=draw.choice((0.04, 0.3, 2.0)),
    )
    return rates, faults


def _action(draw: random.Random, kind: EngineActionKind, ids: list[str], seconds: float) -> EngineAction:
    at_s = round(draw.uniform(0.3, seconds), 4)
    node, pick = LEADER if draw.random() < 0.3 else draw.choice(ids), draw.randrange(1 << 30)
    match kind:
        case "write":
            return EngineAction(at_s, kind, count=draw.randint(1, 9))
        case "read" | "lease_read" | "transfer" | "change":
            return EngineAction(at_s, kind, pick=pick)
        case "elect" | "snapshot":
            return EngineAction(at_s, kind, node)
        case "purge":
            return EngineAction(at_s, kind, node, pick=pick)
        case "crash":
            longest = draw.choice((0.2, 0.6, 1.5, 1.5))
            return EngineAction(at_s, kind, node, for_s=round(draw.uniform(0.02, longest), 4), pick=pick)
        case "part":
            return EngineAction(at_s, kind, for_s=round(draw.uniform(0.3, 2.5), 4), pick=pick)
        case _:
            return EngineAction(at_s, kind, node, for_s=round(draw.uniform(0.1, draw.choice((0.6, 1.2, 2.5))), 4))
