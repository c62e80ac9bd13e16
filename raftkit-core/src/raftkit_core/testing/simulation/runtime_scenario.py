"""Generates scenarios (timed faults and client operations) for a simulated cluster of whole nodes from a seed."""

from functools import partial
from random import Random
from typing import Any, Literal

import msgspec

from raftkit_core.config import Config, LogsSinceLast
from raftkit_core.testing.simulation.quiet_periods import with_quiet_periods
from raftkit_core.testing.simulation.runtime_scenes import RuntimeStage, deposed_after_quiet, machine_hangs, staged
from raftkit_core.testing.simulation.script import (
    LEADER,
    Disks,
    RuntimeAction,
    RuntimeActionKind,
    Scenario,
    Weather,
    number_of,
    zero_or,
)
from raftkit_core.types.session import DEFAULT_TTL_MS


class RuntimeScenario(Scenario, frozen=True, kw_only=True, omit_defaults=True):
    """The plan for one simulation of whole nodes: its timed actions, network and disk conditions, and settings."""

    actions: list[RuntimeAction]
    seconds: float = 10.0
    weather: Weather = Weather()
    disks: Disks = Disks()
    machine: Literal["kv", "durable-kv", "deferring-kv", "checkpoint-kv", "releases", "durable-releases", "timers"] = (
        "kv"
    )
    """The state machine to run. ``releases`` is a key-value machine in three versions, between which the actions
    *upgrade* and *rollback* switch a node. ``timers`` is a replicated class that schedules commands.
    ``deferring-kv`` is durable, but syncs only when the node asks for it.
    ``checkpoint-kv`` does too, and captures its snapshots slowly.
    """
    config: dict[str, Any] = msgspec.field(default_factory=dict)
    """The node settings (fields of ``Config``) that differ from the simulation's defaults."""
    patience_s: float = 1.5
    """Per-attempt timeout of clients, in seconds. After a timeout, the client cannot tell if its write took effect."""
    session_ttl_ms: int = DEFAULT_TTL_MS
    """Time to live of client sessions. Four clients share a session."""
    autopilot: bool = False
    """If true, all nodes run with ``join``, and autopilot changes the membership instead of an operator."""
    quiet: bool = False
    """If true, no client writes during the recovery until all members have converged."""

    def make_config(self) -> Config:
        settings = {"snapshot_policy": LogsSinceLast(40), "max_in_snapshot_log_to_keep": 5, "purge_batch_size": 1}
        keep = dict(self.config)
        every = keep.pop("snapshot_every", None)
        if every is not None:
            settings["snapshot_policy"] = LogsSinceLast(every)
        return Config(**{**settings, **keep})


PROFILES = (
    "mixed",
    "swarm",
    "staged",
    "network",
    "disk",
    "members",
    "calm",
    "stores",
    "bursts",
    "upgrades",
    "locks",
    "rejoins",
    "timers",
    "leases",
    "autopilot",
    "soundness",
    "lasting",
    "power",
    "damage",
    "restores",
)
"""The names of the fault mixes from which a scenario can be generated.

``swarm`` omits half of the kinds of faults and draws the rates of the rest. ``staged`` plays hand-picked fault
sequences (runtime_scenes.py). ``mixed`` rotates through other profiles by the seed. ``bursts`` does too, and also
delivers several messages at a time; there, and in every fifth seed of most profiles, clients write in bursts. In
``stores`` disks are copied and damaged. In ``upgrades`` nodes change the release of the state machine. In ``locks``
clients increment counters under locks, while holders are evicted and leadership is transferred. In ``rejoins`` a voter
is down while two others rejoin with empty disks, and then the three must elect a leader (missed_rejoin.py). In
``timers`` clients schedule and cancel timers. In ``leases`` they hold leases, run conditional transactions, and read
and watch ranges. In ``autopilot`` no operator helps, while nodes die, flap, leave and lose their disks, and the policy
changes. In ``soundness`` they also get wrong states, full disks and hanging state machines. In ``lasting`` every seed
ends with a fault that is never healed, as some seeds of ``mixed`` do. In ``power`` the state machine defers its syncs,
while logs are purged and the power fails often. In ``damage`` bits flip and files vanish, and the nodes repair them or
rejoin without an operator. In ``restores`` the running cluster is taken back to backups, with a fault at some step of
that.
"""

LASTING_IN_ANY_VOTER = (
    "dead", "mute", "deaf", "cannot_dial", "sends_no_large_frames", "very_lossy", "crash_loop", "wrong_clock",
    "full_disk", "hung_disk", "stalling_disk", "slow_disk", "hung_machine", "slow_machine", "cannot_be_dialled",
    "receives_no_large_frames",
)  # fmt: skip
LASTING_IN_FOLLOWERS = ("lossy", "cut_from_the_leader")
"""A node stays leader with these faults, which the manual states as a limit."""
LASTING_IN_AN_ELECTION = ("election_on_slow_disks", "election_with_a_slow_disk")
LASTING_BURDENS = ("narrow_links", "slow_followers", "slow_disks", "slow_machines")
"""Another leader would do no better with these."""
LASTING_FAULTS = LASTING_IN_ANY_VOTER + LASTING_IN_FOLLOWERS + LASTING_IN_AN_ELECTION + LASTING_BURDENS

_ROTATION = ("swarm", "staged", "network", "staged", "disk", "staged", "swarm", "staged", "members")
_BURST_ROTATION = ("swarm", "network", "staged", "swarm", "members", "disk")
_OPERATIONS: dict[str, float] = {"put": 8.0, "put_once": 3.0, "get": 8.0, "lease_get": 2.0, "cas": 4.0, "delete": 1.0}
"""How often each kind of client operation is sent per second, by all clients together."""
ABANDONED = 0.1
"""Rate per second at which a client abandons its session and opens a new one."""
BURSTS = 2.0
"""Rate per second of the bursts of writes, in the seeds that have them."""
_NETWORK = {"partition": 0.15, "isolate": 0.1, "cut": 0.2, "hold": 0.15, "flap": 0.05, "storm": 0.1}
_PROCESS = {"crash": 0.25, "power_loss": 0.1, "pause": 0.12}
_DISK = {"slow_disk": 0.15, "hang_disk": 0.08, "full_disk": 0.04, "failing_disk": 0.05, "rot": 0.02, "wipe": 0.02}
_CALLS = {"transfer": 0.12, "elect": 0.05, "snapshot": 0.1, "purge": 0.05}
_MEMBERS = {"add": 0.12, "remove": 0.08, "swap": 0.1}
_UNATTENDED = {"leave": 0.12, "lose_disk": 0.15, "flap_node": 0.06, "set_policy": 0.2, "partition": 0.08, "cut": 0.08}
_UNSOUND = {"misconfigure": 0.06, "mend": 0.05, "tamper": 0.04, "fill_disk": 0.08, "hang_machine": 0.06}
_ALL_RATES = {**_NETWORK, **_PROCESS, **_DISK, **_CALLS, **_MEMBERS}
_RATES: dict[str, dict[str, float]] = {
    "network": {**_NETWORK, "crash": 0.05, **_CALLS},
    "disk": {**_DISK, **_PROCESS, "crash": 0.4, "snapshot": 0.2, "cut": 0.05},
    "members": {**_MEMBERS, "add": 0.3, "remove": 0.2, "swap": 0.3, "crash": 0.1, "cut": 0.1, "transfer": 0.2},
    "power": {**_DISK, **_CALLS, "crash": 0.4, "power_loss": 0.25, "purge": 0.4, "cut": 0.1, "isolate": 0.05},
    "calm": {},
    "lasting": {"crash": 0.1, "cut": 0.1, "transfer": 0.1, "snapshot": 0.1},
    "stores": {"copy": 0.15, "damage": 0.15, "crash": 0.1, "snapshot": 0.15, "purge": 0.1, "transfer": 0.1, "cut": 0.1},
    "upgrades": {**_MEMBERS, "crash": 0.1, "pause": 0.05, "isolate": 0.1, "cut": 0.1, "snapshot": 0.2, "purge": 0.1},
    "locks": {**_NETWORK, **_PROCESS, "transfer": 0.5, "snapshot": 0.2, "purge": 0.1},
    "timers": {**_NETWORK, **_PROCESS, **_CALLS, "hang_disk": 0.05, "wipe": 0.05, "snapshot": 0.3, "purge": 0.2},
    "leases": {**_NETWORK, **_PROCESS, **_CALLS, "isolate": 0.25, "slow_disk": 0.2, "wipe": 0.05, "snapshot": 0.3},
    "autopilot": {**_UNATTENDED, "crash": 0.15, "power_loss": 0.1, "hang_disk": 0.08, "pause": 0.05, "transfer": 0.08},
    "soundness": {**_UNATTENDED, **_UNSOUND, "crash": 0.12, "hang_disk": 0.08, "full_disk": 0.03, "transfer": 0.1},
    "damage": {
        "flip_bit": 0.25,
        "lose_file": 0.15,
        "lose_log": 0.1,
        "damage_sender": 0.08,
        "damage_rejoin": 0.1,
        "other_error": 0.1,
        "rejoin_several": 0.1,
        "crash": 0.15,
        "power_loss": 0.05,
        "partition": 0.06,
        "isolate": 0.1,
        "cut": 0.05,
        "pause": 0.03,
        "slow_disk": 0.04,
        "hang_disk": 0.03,
        "full_disk": 0.02,
        "transfer": 0.1,
        "snapshot": 0.3,
        "purge": 0.15,
    },
    "restores": {
        **_CALLS,
        "save": 0.2,
        "restore": 0.3,
        "crash": 0.08,
        "partition": 0.05,
        "cut": 0.05,
        "slow_disk": 0.1,
        "failing_disk": 0.02,
        "wipe": 0.05,
        "add": 0.15,
    },
    "staged": {},
    "rejoins": {"transfer": 0.2, "elect": 0.3, "snapshot": 0.3, "purge": 0.2},
}
_WITHOUT_SCENES = ("calm", "rejoins")
"""``calm`` has no faults, and a partition would undo the one that ``rejoins`` sets up."""
_NEWER = {"put_counted": 2.0, "count": 1.0}
"""Rates per second of the commands that only newer releases understand, in the profile ``upgrades``."""
_LOCKS = {"put": 1.0, "lock": 6.0, "evict": 0.3}
"""How often each kind of client operation is sent per second in simulations that test locks."""
_TIMERS = {"set_timer": 5.0, "cancel_timer": 1.0, "read_time": 1.0}
_LEASE_RATES = {"hold_lease": 1.5, "put_ttl": 1.0, "change_keys": 6.0, "read_range": 2.0, "watch_range": 1.0}
_FEW_OPERATIONS = {"put": 2.0, "get": 1.0}


def plan(seed: int, profile: str = "mixed", *, seconds: float = 10.0) -> RuntimeScenario:
    """Generate the timed actions and the settings for ``seed``, with the fault mix ``profile``. Quiet periods, which
    some seeds have, come on top of ``seconds``."""
    draw = Random(f"runtime plan {profile} {seed}")
    rotation = _BURST_ROTATION if profile == "bursts" else _ROTATION
    kind = rotation[seed % len(rotation)] if profile in ("mixed", "bursts") else profile
    if kind == "soundness":  # it writes all the time, to show which nodes are wrong
        return _plan_autopilot(draw, seed, kind, seconds)
    if kind == "damage":
        return _with_quiet_periods(_with_checkpoints(_plan_damage(draw, seed, seconds)), kind)
    if kind == "autopilot":
        return _with_quiet_periods(_plan_autopilot(draw, seed, kind, seconds), kind)
    scenario = _with_checkpoints(_plan(draw, seed, profile, kind, seconds))
    if kind == "restores":  # a quorum without the restoring node may have no leader
        scenario = msgspec.structs.replace(scenario, ending="all", session_ttl_ms=min(scenario.session_ttl_ms, 2000))
    if kind == "lasting":
        config = scenario.config | {"pre_vote": True}
        lasting = LASTING_FAULTS[seed % len(LASTING_FAULTS)]
        scenario = msgspec.structs.replace(scenario, config=config, ending="all", lasting=lasting)
    # Without pre-votes, a voter that hears no leader begins one term after another.
    if profile == "mixed" and scenario.ending == "all" and scenario.config["pre_vote"]:
        scenario = msgspec.structs.replace(scenario, lasting=draw.choice(LASTING_FAULTS))
    return _with_quiet_periods(scenario, kind)


def _with_quiet_periods(scenario: RuntimeScenario, kind: str) -> RuntimeScenario:
    """Add the seed's quiet periods. Before most, the clients close their sessions, so that even keep-alives end. After
    most, the first requests meet a leader that has just been cut off."""
    requests = {action.kind for action in scenario.actions if action.client}
    actions, seconds, periods = with_quiet_periods(scenario.seed, scenario.actions, scenario.seconds, requests)
    stage = RuntimeStage(Random(f"runtime quiet periods {scenario.seed}"), scenario.node_ids)
    clients = sorted({action.client for action in actions if action.kind == "put_once"})
    for period in periods:
        if stage.chance(0.7):
            stage.actions += [RuntimeAction(period.begin_s, "abandon", client=client) for client in clients]
        if kind not in _WITHOUT_SCENES and stage.chance(0.7):
            stage.begin = period.end_s
            deposed_after_quiet(stage)
    actions = sorted(actions + [each for each in stage.actions if each.at_s < seconds], key=lambda each: each.at_s)
    return msgspec.structs.replace(scenario, actions=actions, seconds=seconds)


def _plan(draw: Random, seed: int, profile: str, kind: str, seconds: float) -> RuntimeScenario:
    voters = draw.choice((3, 3, 4, 5)) if kind not in ("calm", "rejoins") else 5
    voters = draw.choice((1, 2, 3, 3, 3, 5, 5)) if kind == "restores" else voters
    spares = draw.randint(0, 2) if kind in ("swarm", "members", "upgrades", "restores") else 0
    ids = [f"n{number}" for number in range(1, voters + spares + 1)]
    actions, weather, disks = plan_faults(draw, kind, ids, seconds)
    if kind == "network" and Random(f"narrow {seed}").random() < 0.25:
        weather = msgspec.structs.replace(weather, bandwidth=4000)
    if profile == "bursts":
        weather = msgspec.structs.replace(weather, bursts=draw.choice((0.2, 0.6, 0.9)))
    if kind == "staged":
        voters = draw.choice((3, 4, 5, 5, 5))
        ids = [f"n{number}" for number in range(1, voters + spares + 1)]
        actions += staged(draw, ids, seconds)
    if kind == "rejoins":
        actions.append(
            RuntimeAction(round(draw.uniform(0.1, 1.0), 3), "miss_rejoin", "n1", pick=draw.randrange(1 << 30))
        )
    rates = {"upgrades": _OPERATIONS | _NEWER, "locks": _LOCKS, "timers": _TIMERS, "leases": _LEASE_RATES}.get(
        kind, _OPERATIONS
    )
    if kind == "restores":
        rates = _OPERATIONS | {"put_once": 6.0, "lock": 2.0}
    actions += _operations(draw, seconds, rates, busy=draw.choice((1.0, 2.0, 2.5)))
    if kind == "upgrades":
        actions += _rollouts(draw, ids, seconds)
    session_ttl_ms, abandoned = _sessions(Random(f"runtime sessions {profile} {seed}"), actions, seconds)
    actions += abandoned if kind not in ("timers", "leases") else []
    if "cas" in rates and (profile == "bursts" or seed % 5 == 4):
        actions += _bursts(Random(f"runtime bursts {profile} {seed}"), seconds)
    if kind in ("locks", "restores"):
        actions = [_with_contention(action) for action in actions]
    actions += _wall_jumps(Random(f"runtime wall clocks {profile} {seed}"), ids, seconds)
    if kind in ("locks", "leases"):
        stage = RuntimeStage(Random(f"runtime machines {profile} {seed}"), ids)
        stage.begin = stage.draw.uniform(0.05, 2.0)
        actions += stage.play([partial(machine_hangs, has_leases=kind == "leases")], seconds, pauses=(3.0, 8.0))
    actions.sort(key=lambda action: action.at_s)
    config: dict[str, Any] = {
        "single_term_leader": draw.random() < 0.25,
        "pre_vote": draw.random() < 0.8,
        "snapshot_every": draw.choice((15, 40, 40, 200)),
        "max_in_snapshot_log_to_keep": draw.choice((0, 0, 5, 50)),
        "max_payload_entries": draw.choice((1, 7, 4096)),
        "max_inflight": draw.choice((1, 4, 16)),
    }
    # Run without snapshots, so that a restarted node may not know any commit index.
    if kind == "rejoins" and seed % 3 == 0:
        config["snapshot_every"] = 10_000
        actions = [action for action in actions if action.kind != "snapshot"]
    if kind == "upgrades":
        config["hold_levels"] = draw.random() < 0.15
    endings: list[Any] = ["all", "all", "all", "core_dead", "core_mute"]
    if config["pre_vote"]:
        endings.append("core_deaf")
    return RuntimeScenario(
        seed=seed,
        voters=voters,
        spares=spares,
        actions=actions,
        seconds=seconds,
        profile=profile,
        weather=weather,
        disks=disks,
        machine=_machine(draw, kind),
        config=config,
        ending=draw.choice(endings) if kind != "members" else "all",
        patience_s=draw.choice((0.4, 0.8, 1.5) if kind != "staged" else (1.5, 3.0, 5.0)),
        session_ttl_ms=session_ttl_ms,
        quiet=draw.random() < 0.5,
    )


def _plan_autopilot(draw: Random, seed: int, kind: str, seconds: float) -> RuntimeScenario:
    """Autopilot acts only after seconds. So the faults last longer, and few clients and heartbeats keep a run cheap."""
    spares = draw.choice((0, 1, 2, 2, 2, 3))
    longest_s = 7.0
    settings = {}
    if kind == "soundness":  # a quota makes the nodes measure their space
        seconds = 3 * seconds
        longest_s = 12.0
        settings = {"on_divergence": draw.choice(("auto", "alarm")), "max_state_bytes": 2**40}
    faults, _, disks = plan_faults(draw, kind, [f"n{number}" for number in range(1, 4 + spares)], seconds)
    if kind == "soundness":  # with too many faults at once, nothing is committed or compared
        faults = [each for each in faults if each.kind in _UNSOUND or draw.random() < 0.4]
    actions = [msgspec.structs.replace(each, for_s=round(draw.uniform(0.2, longest_s), 3)) for each in faults]
    actions = [_shortened(each) if each.kind in _NETWORK or each.kind == "pause" else each for each in actions]
    return RuntimeScenario(
        seed=seed,
        voters=3,
        spares=spares,
        actions=sorted(actions + _operations(draw, seconds, _FEW_OPERATIONS, busy=1.0), key=lambda each: each.at_s),
        seconds=seconds,
        profile=kind,
        weather=_some_weather(draw) if draw.random() < 0.2 else Weather(),
        disks=disks,
        machine=_machine(draw, "autopilot"),
        config={
            "heartbeat_interval_ms": 240,
            "single_term_leader": draw.random() < 0.25,
            "snapshot_every": draw.choice((10, 200)),
            "max_in_snapshot_log_to_keep": 0,
            **settings,
        },
        autopilot=True,
        quiet=True,
    )


def _plan_damage(draw: Random, seed: int, seconds: float) -> RuntimeScenario:
    """As for autopilot, but with enough writes that snapshots, sealed segments and lagging followers are common."""
    spares = draw.choice((0, 0, 0, 1, 2))
    faults, _, disks = plan_faults(draw, "damage", [f"n{number}" for number in range(1, 4 + spares)], seconds)
    if seed % 4 == 3:  # it takes seconds, and later it must wait until no node has damage
        faults.append(RuntimeAction(0.05, "damage_sender", LEADER, pick=seed))
    return RuntimeScenario(
        seed=seed,
        voters=3,
        spares=spares,
        actions=sorted(faults + _operations(draw, seconds, _FEW_OPERATIONS, busy=3.0), key=lambda each: each.at_s),
        seconds=seconds,
        profile="damage",
        weather=_some_weather(draw) if draw.random() < 0.15 else Weather(),
        disks=disks,
        machine=draw.choice(("kv", "kv", "durable-kv", "deferring-kv")),
        config={
            "heartbeat_interval_ms": 240,
            "single_term_leader": draw.random() < 0.25,
            "snapshot_every": draw.choice((6, 6, 20, 200)),
            "max_in_snapshot_log_to_keep": draw.choice((0, 0, 5, 1000)),
            "rejoin_after_damage": True,
        },
        autopilot=True,
        quiet=draw.random() < 0.5,
    )


def _with_checkpoints(scenario: RuntimeScenario) -> RuntimeScenario:
    """Let some of the machines that defer their syncs also capture their snapshots slowly."""
    is_slow = scenario.machine == "deferring-kv" and scenario.seed % 4 == 3
    return msgspec.structs.replace(scenario, machine="checkpoint-kv") if is_slow else scenario


def _shortened(action: RuntimeAction) -> RuntimeAction:
    return msgspec.structs.replace(action, for_s=round(action.for_s / 2, 3))


def _machine(draw: Random, kind: str) -> Any:
    if kind == "timers":
        return kind
    if kind == "power":
        return "deferring-kv"
    if kind == "restores":
        return draw.choice(("kv", "kv", "durable-kv", "deferring-kv"))
    is_durable = draw.random() < 0.25
    machine = "releases" if kind == "upgrades" else "kv"
    return f"durable-{machine}" if is_durable else machine


def plan_faults(draw: Random, kind: str, ids: list[str], seconds: float) -> tuple[list[RuntimeAction], Weather, Disks]:
    """Draw faults of the mix ``kind``, sorted by time, and the conditions of network and disks between faults."""
    if kind == "swarm":
        rates = {name: rate * draw.choice((0.3, 0.6, 1.2)) for name, rate in _ALL_RATES.items() if draw.random() < 0.5}
    else:
        rates = _RATES[kind]
    weather = _some_weather(draw) if kind in ("swarm", "network", "locks", "timers", "leases") else Weather()
    if kind == "restores" and draw.random() < 0.3:
        weather = _some_weather(draw)
    disks = Disks() if kind == "calm" else _some_disks(draw)
    bad = _bad_times(draw, seconds)
    actions = [
        _fault(draw, name, ids, bad) for name, rate in rates.items() for _ in range(number_of(draw, rate * seconds))
    ]
    return sorted(actions, key=lambda action: action.at_s), weather, disks


def _some_weather(draw: Random) -> Weather:
    slow = draw.choice((0.003, 0.003, 0.02, 0.05))
    return Weather(
        latency=(0.0005, slow),
        tail=zero_or(draw, 0.005, 0.03),
        loss=zero_or(draw, 0.01, 0.05, 0.15),
        answer_loss=zero_or(draw, 0.02, 0.1, 0.3),
        duplicate=zero_or(draw, 0.02, 0.2),
        reorder=zero_or(draw, 0.05, 0.3),
        corrupt=zero_or(draw, 0.002, 0.01),
        resets=zero_or(draw, 0.002, 0.02),
    )


def _some_disks(draw: Random) -> Disks:
    return Disks(
        at_once=draw.choice((0.0, 0.5, 0.9)),
        latency=(0.0002, draw.choice((0.002, 0.01, 0.03, 0.1))),
        atomic=draw.random() < 0.5,
    )


def _bad_times(draw: Random, seconds: float) -> list[tuple[float, float]]:
    """Draw the periods (begin, end) in which faults may start. The pauses between them let operations succeed."""
    found = []
    at = draw.uniform(0.1, 0.5)
    while at < seconds:
        end = min(at + draw.uniform(0.5, 5.0), seconds)
        found.append((at, end))
        at = end + draw.uniform(0.5, 3.0)
    return found or [(0.0, seconds)]


def _moment(draw: Random, bad: list[tuple[float, float]]) -> float:
    left = draw.uniform(0.0, sum(end - begin for begin, end in bad))
    for begin, end in bad:
        if left <= end - begin:
            return begin + left
        left -= end - begin
    return bad[-1][1]


def _fault(draw: Random, kind: Any, ids: list[str], bad: list[tuple[float, float]]) -> RuntimeAction:
    node = LEADER if draw.random() < 0.35 else draw.choice(ids)
    # Faults last from a fraction of an election timeout to several election timeouts.
    scale = draw.choice((0.15, 0.6, 1.5, 4.0))
    for_s = round(draw.uniform(0.3, 1.5) * scale, 3)
    return RuntimeAction(round(_moment(draw, bad), 3), kind, node, for_s, draw.randrange(1 << 30))


def _operations(draw: Random, seconds: float, rates: dict[str, float], busy: float) -> list[RuntimeAction]:
    """Draw client operations. No two writes have the same value, so the result of a read identifies its write."""
    clients = [f"c{number}" for number in range(1, draw.randint(6, 14) + 1)]
    keys = [f"k{number}" for number in range(1, draw.randint(4, 10) + 1)]
    found = []
    number = 0
    for kind, rate in rates.items():
        for _ in range(int(rate * busy * seconds)):
            number += 1
            found.append(
                RuntimeAction(
                    round(draw.uniform(0.1, seconds), 3),
                    kind,  # type: ignore[arg-type]
                    client=draw.choice(clients),
                    key=draw.choice(keys),
                    value=f"v{number}" if kind in ("put", "put_once", "put_counted", "cas") else "",
                    pick=draw.randrange(1 << 30),
                )
            )
    return found


def _bursts(draw: Random, seconds: float) -> list[RuntimeAction]:
    """Draw writes that reach one node at the same moment, so that a follower forwards them as a batch.

    A burst has clients of its own, because a client that waits for an earlier call would miss the moment.
    """
    kinds: tuple[RuntimeActionKind, ...] = ("put", "put", "put", "cas", "put_once")
    found = []
    for burst, at_s in enumerate(sorted(draw.uniform(0.1, seconds) for _ in range(int(BURSTS * seconds)))):
        pick = draw.randrange(1 << 30)
        for number in range(draw.choice((2, 3, 5, 9))):
            client, key, value = f"w{burst % 4}-{number}", f"b{draw.randint(1, 12)}", f"b{burst}-{number}"
            found.append(RuntimeAction(round(at_s, 3), draw.choice(kinds), "", 0.0, pick, client, key, value))
    return found


def _with_contention(action: RuntimeAction) -> RuntimeAction:
    """Map a lock action to one of two locks, so that clients contend.

    Some clients hold the lock for longer than the lease of their session.
    """
    if action.kind != "lock":
        return action
    longest = 3000 if action.pick % 7 == 0 else 200
    return msgspec.structs.replace(action, key=f"k{action.pick % 2}", for_s=action.pick % longest / 1000)


def _rollouts(draw: Random, ids: list[str], seconds: float) -> list[RuntimeAction]:
    """Draw actions that upgrade or roll back nodes one by one. Sometimes a rollout skips some nodes."""
    found = []
    at = draw.uniform(0.3, 0.8)
    while at < seconds:
        kind: RuntimeActionKind = draw.choice(("upgrade", "upgrade", "rollback"))
        for node in draw.sample(ids, draw.choice((1, len(ids) - 1, len(ids), len(ids)))):
            for_s = round(draw.uniform(0.05, 0.4), 3)
            found.append(RuntimeAction(round(at, 3), kind, node, for_s, draw.randrange(1 << 30)))
            at += draw.uniform(0.1, 0.7)
        at += draw.choice((0.0, 0.5, 1.5))
    return [action for action in found if action.at_s < seconds]


def _wall_jumps(draw: Random, ids: list[str], seconds: float) -> list[RuntimeAction]:
    """Draw actions that move wall clocks by hours or years.

    ``draw`` is a separate random stream, so these actions do not change the rest of the scenario.
    """
    return [
        RuntimeAction(round(draw.uniform(0.1, seconds), 3), "set_wall", draw.choice(ids), pick=draw.randrange(1 << 30))
        for _ in range(draw.choice((0, 1, 2)))
    ]


def _sessions(draw: Random, actions: list[RuntimeAction], seconds: float) -> tuple[int, list[RuntimeAction]]:
    """Draw the time to live of sessions, and the actions in which clients abandon their session.

    ``draw`` is a separate random stream, so these choices do not change the rest of the scenario.
    """
    clients = sorted({action.client for action in actions if action.client})
    return draw.choice((1000, 1000, 1000, 2000, DEFAULT_TTL_MS)), [
        RuntimeAction(round(draw.uniform(0.1, seconds), 3), "abandon", client=client, pick=draw.randrange(1 << 30))
        for client in clients
        for _ in range(number_of(draw, ABANDONED * seconds))
    ]
